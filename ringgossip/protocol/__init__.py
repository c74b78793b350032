"""The protocol's state machines, without I/O. Read `core.py` first, which lists their inputs and effects.

1. An input returns its effects at once: the state change and the effects are one step.
2. The driver performs effects in order, and awaits none. The result of slow work comes back as another input.
3. After every input the driver calls `next_wakeup()`. Waking early is harmless.
4. A state machine never raises on a peer's message. The codec rejects it, or the core counts and reports it.
   An exception from the core is a bug, and stops the peer with a traceback.
5. The same inputs give the same effects, byte for byte. Nothing iterates over a set; randomness is injected.
6. State machines never see chunk data. They refer to chunks; the driver moves, verifies and stores them.

The two drivers are `runtime/engine.py`, with sockets and disks, and `simulation/node.py`, with neither. Other
packages talk only to `PeerCore`: they give it inputs, and read it through `core.query`. Tests may look inside
through `core.machines`.

There is one state machine per subject. It gets those that it queries in its constructor, the common ones as a
`Context`, and never calls `PeerCore`. To inform the others it returns a *notice*. Every input ends in
`finish`, which passes notices through the dispatch table until only effects remain. An event that concerns
several state machines, such as an admitted record, has a function in an `on_*` module of `peer/`.

| package | subject | start at |
|---|---|---|
| `peer/`, `peer/verbs/` | how the machines connect; `wait`, `rollback`, `gc`, `offload` | `peer/inputs.py` |
| `membership/` | failure detection, seeds and node metadata | `membership/membership.py` |
| `links/` | which links to keep, circuit breakers and rate limits | `links/connections.py` |
| `catalog/` | how records are made, admitted and spread | `catalog/admission.py` |
| `policy/` | what each member may and would take; weights and quotas | `policy/receiving_rules.py` |
| `download/`, `upload/` | which chunk goes where, and when | `download/transfer.py` |
| `replicas/` | who holds which version, and when a copy may go | `replicas/__init__.py` |
| `requests/` | syncs, offers and other requests | `requests/requests.py` |
| `status/` | what `explain` and `top` report | `status/reports.py` |
| `interfaces/` | what the core needs from each capability | `peer/capabilities.py` |
"""
