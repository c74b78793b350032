"""`PeerCore`: one peer without I/O. Other packages give it inputs, and read it through `core.query`.

inputs.py     `PeerCore` and its inputs
machines.py   the state machines and their wiring; all state
dispatch.py   the table of messages and notices, and `finish`, which ends every input
on_*.py       reactions: functions that call several state machines in order
verbs/        the requests that take several steps, such as `wait` and `rollback`
schedule.py   the deadlines
queries.py    everything that other packages may read
bounds.py     the limits of the tables, which the simulator checks

`capabilities.py` lists the state machines that the caller passes in.
`task_tickets.py` connects a verb that publishes with the answer, which passes through `dispatch.py`.
"""

from ringgossip.protocol.peer.capabilities import Capabilities
from ringgossip.protocol.peer.inputs import PeerCore

__all__ = ["Capabilities", "PeerCore"]
