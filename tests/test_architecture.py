"""Architecture rules: imports follow the layers, there are no cycles, and the protocol does no I/O.

Packages in the same layer (`FLOORS`) do not import each other. Pure packages use no clock, socket, disk,
task, thread or global randomness. Every import counts, including those in functions and under
`TYPE_CHECKING`: modules that name each other's types can only be understood together.
"""

import ast
import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from importlib import import_module
from pathlib import Path

import pytest

import ringgossip
from ringgossip.kinds import FIRST_KINDS
from ringgossip.simulation.world import World

PACKAGE = Path(ringgossip.__file__).parent

# The layers, lowest first.
FLOORS = (
    ("_base",),
    ("errors",),
    ("events", "filters", "problems", "strategies"),
    ("kinds",),
    ("kind_names",),
    ("identity",),
    ("config",),
    ("content",),
    ("results", "weights"),
    ("wire",),
    ("protocol",),
    ("net", "storage"),
    ("live", "bucket", "queues"),
    ("runtime",),
    ("folders",),
    ("checkpoints", "games"),
    ("trees",),
    ("api", "capabilities"),
    ("node", "simulation"),
    ("client", "service"),
    ("embedded",),
    ("facade", "torch"),
    ("cli", "examples"),
    ("__main__",),
)
FLOOR_OF = {room: height for height, rooms in enumerate(FLOORS) for room in rooms}

CAPABILITIES = ("live", "bucket", "queues", "folders", "checkpoints", "games", "trees")

CORE_ROOMS = ("protocol", "net", "storage", "runtime")

# The packages of `protocol/replicas/`, lowest first.
REPLICA_LAYERS = ("holdings", "assignment", "removal", "history", "redundancy")

IMPURE = frozenset({"trio", "socket", "time", "os", "pathlib", "threading", "random"})
PURE_ROOMS = ("protocol", "wire", "content")
# Validators of artifact kinds read the user's files.
ALLOWED = {"ringgossip.content.kinds": frozenset({"os", "pathlib"})}

# What other packages may import from `protocol/peer/`: the core, and the types that its queries use.
CORE = "ringgossip.protocol.peer."
CORE_EXPORTS = frozenset(
    {"Capabilities", "PeerCore", "queries.Queries", "queries.MemberQueries", "bounds.Excess"}
)

STOPWATCHES = frozenset({"time.monotonic", "time.perf_counter", "time.process_time", "time.thread_time"})
POLLERS = frozenset({"until", "until_async", "wait_until", "eventually"})
# Only files with such words are parsed.
_MAY_DEPEND_ON_SPEED = re.compile(
    "|".join([*(name.removeprefix("time.") for name in STOPWATCHES), *(f"def _*{name}" for name in POLLERS)])
)


@dataclass(frozen=True)
class Module:
    """One file of the package: its dotted name, whether it is a folder's `__init__`, and its text."""

    name: str
    is_package: bool
    text: str

    @property
    def room(self) -> str:
        """The top-level subpackage or module; empty for `ringgossip` itself, which is above all layers."""
        return [*self.name.split("."), ""][1]

    @cached_property
    def tree(self) -> ast.Module:
        return ast.parse(self.text)

    @cached_property
    def statements(self) -> list[ast.AST]:
        """The statements at every nesting level. Unlike `ast.walk`, this skips the many expressions."""
        found: list[ast.AST] = list(self.tree.body)
        for node in found:
            for block in ("body", "orelse", "finalbody", "handlers", "cases"):
                found += getattr(node, block, ())
        return found


def read_package(folder: Path) -> list[Module]:
    modules = []
    for path in sorted(folder.rglob("*.py")):
        steps = ["ringgossip", *path.relative_to(folder).with_suffix("").parts]
        is_package = steps[-1] == "__init__"
        name = ".".join(steps[:-1] if is_package else steps)
        modules.append(Module(name, is_package, path.read_text(encoding="utf-8")))
    return modules


MODULES = read_package(PACKAGE)


def imports(module: Module) -> Iterator[tuple[int, str]]:
    """Yield the line and dotted name of every import in `module`, at any nesting level."""
    for node in module.statements:
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                steps = module.name.split(".")
                steps = steps[: len(steps) - node.level + module.is_package]
                base = ".".join([*steps, *([base] if base else [])])
            for alias in node.names:
                yield node.lineno, f"{base}.{alias.name}"


def floor_violations(module: Module) -> list[str]:
    found = []
    for line, target in imports(module):
        steps = target.split(".")
        # Only the version and submodules come from the root package; submodules are checked by layer.
        if steps[0] != "ringgossip" or len(steps) < 2 or steps[1] not in FLOOR_OF:
            continue
        if module.room and module.room not in FLOOR_OF:
            return [f"{module.name}: room {module.room!r} stands on no floor; add it to FLOORS"]
        ours = FLOOR_OF.get(module.room, len(FLOORS))
        theirs = FLOOR_OF[steps[1]]
        if steps[1] != module.room and theirs >= ours:
            way = "sideways" if theirs == ours else "up"
            found.append(f"{module.name}:{line}: imports {way}: {target}")
    return found


def impure_imports(module: Module) -> list[str]:
    if module.room not in PURE_ROOMS and not module.name.startswith(f"ringgossip.{module.room}.rules"):
        return []
    allowed = next(
        (names for prefix, names in ALLOWED.items() if module.name.startswith(prefix)), frozenset()
    )
    refused = IMPURE - allowed
    return [
        f"{module.name}:{line}: {target.split('.')[0]} is refused in {module.room}"
        for line, target in imports(module)
        if target.split(".")[0] in refused
    ]


def reach_ins(module: Module) -> list[str]:
    """Return where another package uses more of a `PeerCore` than its inputs and queries."""
    if module.room == "protocol" or not re.search("core|query|protocol", module.text):
        return []
    found = [
        (line, target)
        for line, target in imports(module)
        if target.startswith(CORE) and target.removeprefix(CORE) not in CORE_EXPORTS
    ]
    for node in ast.walk(module.tree):
        if isinstance(node, ast.Attribute) and (node.attr == "machines" or node.attr.startswith("_")):
            owners = re.findall(r"[a-z]+", ast.unparse(node.value))
            if "core" in owners or owners[-1:] == ["query"]:
                found.append((node.lineno, ast.unparse(node)))
    return [f"{module.name}:{line}: {what}: use an input of PeerCore, or add a query" for line, what in found]


def imports_past_interfaces(module: Module) -> list[str]:
    """Return where `runtime/` or a capability imports what another capability keeps to itself."""
    if module.room not in (*CAPABILITIES, "runtime"):
        return []
    found = []
    for line, target in imports(module):
        top, room, inner = [*target.split(".", 2), "", ""][:3]
        if top != "ringgossip" or room not in CAPABILITIES or room == module.room:
            continue
        package = import_module(f"ringgossip.{room}")
        offered = (*getattr(package, "INTERFACE", ()), *getattr(package, "__all__", ()))
        if not any(f"{inner}.".startswith(f"{name}.") for name in offered):
            found.append(f"{module.name}:{line}: {target} is not in the INTERFACE of {room}")
    return found


def named_kinds(module: Module) -> list[str]:
    """Return where the core writes the name of a built-in kind, instead of asking its `Kind`."""
    if module.room not in CORE_ROOMS or not any(f'"{kind}"' in module.text for kind in FIRST_KINDS):
        return []
    return [
        f"{module.name}:{node.lineno}: names the kind {node.value!r}: ask a property of Kind"
        for node in ast.walk(module.tree)
        if isinstance(node, ast.Constant) and node.value in FIRST_KINDS
    ]


def writes_to_settling(module: Module) -> list[str]:
    """Return where another package assigns to the state of a shared folder, which only `folders/` may."""
    if module.room in ("folders", "simulation") or "settling" not in module.text:
        return []  # The simulator stands in for the attempts of `folders/sharing/`.
    return [
        f"{module.name}:{node.lineno}: changes {ast.unparse(node)}: add a method to Settling"
        for node in ast.walk(module.tree)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
        if re.search(r"(settling|seen|seen\[.*\])$", ast.unparse(node.value))
    ]


def style_violations(module: Module) -> list[str]:
    found = []
    if not (ast.get_docstring(module.tree) or "").strip():
        found.append(f"{module.name}: has no docstring: say what it does and why")
    may_print = module.room in ("cli", "examples") or module.name == "ringgossip.bucket.restore"  # a script
    if not may_print and "print" in module.text:
        found += [
            f"{module.name}:{node.lineno}: prints; only cli speaks to the terminal"
            for node in ast.walk(module.tree)
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "print"
        ]
    return found


def speed_dependence(module: Module) -> list[str]:
    """Return where a test module measures real time, or polls with a helper of its own."""
    if not _MAY_DEPEND_ON_SPEED.search(module.text):
        return []
    used = [
        (node.lineno, ast.unparse(node))
        for node in ast.walk(module.tree)
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name)
    ]
    found = [
        f"{module.name}:{line}: {name} makes the test depend on the machine's speed: "
        "use virtual time, or wait with helpers/waiting.py"
        for line, name in [*used, *imports(module)]
        if name.removesuffix("_ns") in STOPWATCHES
    ]
    return found + [
        f"{module.name}:{node.lineno}: defines {node.name}: import it from helpers/waiting.py"
        for node in module.tree.body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.strip("_") in POLLERS
    ]


def cycles(modules: list[Module]) -> list[str]:
    """Return each import cycle as `a -> b -> a`."""
    names = {module.name for module in modules}
    graph: dict[str, list[str]] = {}
    for module in modules:
        targets = []
        for _, target in imports(module):
            while target and target not in names:
                target = target.rpartition(".")[0]
            # Ignore the root package: modules import only its version.
            if target and target not in (module.name, "ringgossip"):
                targets.append(target)
        graph[module.name] = targets
    found: list[str] = []
    done: set[str] = set()

    def walk(name: str, way: list[str]) -> None:
        if name in way:
            found.append(" -> ".join([*way[way.index(name) :], name]))
        elif name not in done:
            for target in graph[name]:
                walk(target, [*way, name])
            done.add(name)

    for name in graph:
        walk(name, [])
    return found


# --- the package ----------------------------------------------------------------------------------


def test_the_package_was_found() -> None:
    assert {"ringgossip", "ringgossip.errors", "ringgossip.cli.app"} <= {module.name for module in MODULES}


def test_every_subpackage_has_a_layer() -> None:
    assert {module.room for module in MODULES} - {""} <= set(FLOOR_OF)


@pytest.mark.essential
@pytest.mark.slow
def test_imports_point_down_and_never_sideways() -> None:
    assert [line for module in MODULES for line in floor_violations(module)] == []


@pytest.mark.essential
@pytest.mark.slow
def test_pure_packages_import_no_io_clock_or_randomness() -> None:
    assert [line for module in MODULES for line in impure_imports(module)] == []


@pytest.mark.slow
def test_other_packages_use_only_inputs_and_queries_of_the_core() -> None:
    assert [line for module in MODULES for line in reach_ins(module)] == []


@pytest.mark.slow
def test_capabilities_import_each_other_only_through_their_interfaces() -> None:
    assert [line for module in MODULES for line in imports_past_interfaces(module)] == []


def test_core_names_no_kind() -> None:
    assert [line for module in MODULES for line in named_kinds(module)] == []


def test_only_folders_change_what_scans_have_seen() -> None:
    assert [line for module in MODULES for line in writes_to_settling(module)] == []


def test_replica_packages_import_only_lower_ones() -> None:
    prefix = "ringgossip.protocol.replicas."

    def layer_of(name: str) -> int:
        return REPLICA_LAYERS.index(name.removeprefix(prefix).partition(".")[0])

    upward = [
        f"{module.name}:{line}: imports up: {target}"
        for module in MODULES
        if module.name.startswith(prefix)
        for line, target in imports(module)
        if target.startswith(prefix) and layer_of(target) > layer_of(module.name)
    ]
    assert upward == []


def test_snapshot_helper_imports_neither_certificates_nor_settings() -> None:
    """Each player runs that process, and they would double the time of its start."""
    code = "import sys, ringgossip.live.snapshots.process; print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert {"sqlite3", "cryptography", "ringgossip.config"}.intersection(imported) == {"sqlite3"}


def test_no_query_is_an_input_in_disguise() -> None:
    world = World(1, seed=1)
    world.start()
    core = world.nodes[0].core
    assert core is not None
    queries = inspect.getmembers(core.query, inspect.ismethod)
    returns = {name: str(method.__annotations__["return"]) for name, method in queries if name[0] != "_"}
    assert len(returns) > 50
    assert [name for name, text in returns.items() if text == "None" or "core.Send" in text] == []


@pytest.mark.slow
def test_every_module_has_a_docstring_and_no_print() -> None:
    assert [line for module in MODULES for line in style_violations(module)] == []


@pytest.mark.essential
@pytest.mark.slow
def test_there_are_no_import_cycles() -> None:
    assert cycles(MODULES) == []


@pytest.mark.slow
def test_no_test_measures_real_time_or_defines_its_own_poller() -> None:
    tests = Path(__file__).parent
    paths = sorted(set(tests.rglob("*.py")) - {tests / "helpers" / "waiting.py"})
    modules = [
        Module(str(path.relative_to(tests)), False, path.read_text(encoding="utf-8")) for path in paths
    ]
    assert [line for module in modules for line in speed_dependence(module)] == []


# --- the checks themselves, on broken examples ----------------------------------------------------


def module(name: str, text: str, is_package: bool = False) -> Module:
    return Module(name, is_package, text)


@pytest.mark.parametrize(
    ("name", "text", "complaint"),
    [
        ("ringgossip.wire.codec", "from ringgossip.protocol.core import Send", "imports up"),
        ("ringgossip.wire.codec", "def f():\n    import ringgossip.node.peer", "imports up"),
        ("ringgossip.net.links", "from ..storage import store", "imports sideways"),
        ("ringgossip.wire.codec", "from ringgossip import protocol", "imports up"),
        ("ringgossip.client", "import ringgossip.service", "imports sideways"),
        ("ringgossip.attic.box", "import ringgossip.errors", "stands on no floor"),
        ("ringgossip.errors", "if x:\n    pass\nelse:\n    import ringgossip.cli", "imports up"),
        (
            "ringgossip.wire.codec",
            "if TYPE_CHECKING:\n    from ringgossip.protocol.core import Send",
            "imports up",
        ),
    ],
)
def test_layer_violation_is_detected(name: str, text: str, complaint: str) -> None:
    [line] = floor_violations(module(name, text))
    assert complaint in line


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("ringgossip.wire.codec", "from ringgossip import __version__\nfrom .frames import Frame"),
        (
            "ringgossip.protocol.core",
            "from ringgossip.wire import messages\nimport ringgossip.content.record",
        ),
        ("ringgossip.config.values", "from ringgossip.identity import Address"),
    ],
)
def test_downward_import_is_allowed(name: str, text: str) -> None:
    assert floor_violations(module(name, text)) == []


def test_import_past_an_interface_is_detected() -> None:
    text = "from ringgossip.folders.writing.ledger import Ledger"
    assert imports_past_interfaces(module("ringgossip.games.collector", text))
    assert not imports_past_interfaces(module("ringgossip.node.peer", text))


def test_kind_named_in_the_core_is_detected() -> None:
    assert named_kinds(module("ringgossip.storage.layout", 'first = kind in ("npz", "x")'))
    assert not named_kinds(module("ringgossip.games.collector", 'first = kind == "games"'))


@pytest.mark.parametrize("text", ["self._settling.held = {}", "settling.seen[name].busy |= True"])
def test_write_to_settling_is_detected(text: str) -> None:
    assert writes_to_settling(module("ringgossip.games.dedupe.shared", text))


def test_relative_imports_are_resolved() -> None:
    inside = module("ringgossip.wire", "from . import codec", is_package=True)
    assert list(imports(inside)) == [(1, "ringgossip.wire.codec")]
    beside = module("ringgossip.wire.codec", "from .codec import pack")
    assert list(imports(beside)) == [(1, "ringgossip.wire.codec.pack")]


@pytest.mark.parametrize("name", sorted(IMPURE))
@pytest.mark.parametrize("way", ["import {}", "def f():\n    from {} import x", "import {}.path as p"])
def test_impure_import_in_pure_package_is_detected(name: str, way: str) -> None:
    assert impure_imports(module("ringgossip.protocol.links.rate_limits", way.format(name)))
    assert not impure_imports(module("ringgossip.node.peer", way.format(name)))


@pytest.mark.parametrize(
    "text",
    [
        "self._engine.core.machines.catalog.root",
        "self._core._timers",
        "core.query._m.rules",
        "from ringgossip.protocol.peer.dispatch import finish",
    ],
)
def test_reach_into_the_core_is_detected(text: str) -> None:
    assert reach_ins(module("ringgossip.node.gc", text))
    assert not reach_ins(module("ringgossip.protocol.peer.inputs", text))


def test_kinds_may_open_files_and_nothing_more() -> None:
    assert not impure_imports(module("ringgossip.content.kinds.npz", "import os, pathlib"))
    assert impure_imports(module("ringgossip.content.kinds.npz", "import random"))
    assert impure_imports(module("ringgossip.content.record", "import os"))


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("x = 1", "no docstring"),
        ('"""Why?"""\nprint(1)', "prints"),
    ],
)
def test_style_violation_is_detected(text: str, complaint: str) -> None:
    [line] = style_violations(module("ringgossip.wire.codec", text))
    assert complaint in line


@pytest.mark.parametrize(
    "text", ["time.monotonic()", "from time import perf_counter_ns", "async def until(true): ..."]
)
def test_speed_dependence_is_detected(text: str) -> None:
    assert len(speed_dependence(module("test_x.py", text))) == 1


def test_import_cycle_is_detected() -> None:
    a = module("ringgossip.wire.a", "from ringgossip.wire.b import x")
    b = module("ringgossip.wire.b", "def f():\n    from .c import y")
    c = module("ringgossip.wire.c", "if TYPE_CHECKING:\n    from ringgossip.wire import a")
    assert cycles([a, b, c]) == [
        "ringgossip.wire.a -> ringgossip.wire.b -> ringgossip.wire.c -> ringgossip.wire.a"
    ]
    assert cycles([a, b]) == []


def test_commits_import_nothing_that_observes() -> None:
    observing = re.compile(
        r"\.rules\.(mirror|sharing)\.|\.sharing\.(?!interfaces|scanning|skipped|selection)"
    )
    drivers = (
        "ringgossip.folders.publishing.publisher",
        "ringgossip.folders.sharing.scanning",
        "ringgossip.checkpoints.commits.",
    )
    rules = (
        "ringgossip.checkpoints.rules.commits",
        "ringgossip.checkpoints.rules.tombstones",
        "ringgossip.checkpoints.rules.save_manifests",
    )
    used = [
        name for module in MODULES if module.name.startswith(drivers + rules) for _, name in imports(module)
    ]
    assert used and not list(filter(observing.search, used))


def test_no_test_file_is_imported_by_another_file() -> None:
    imports_tests = re.compile(r"(?m)^ *from tests[\w.]*(\.test_\w+ import| import test_)")
    files = Path(__file__).parent.rglob("*.py")
    assert [path.name for path in files if imports_tests.search(path.read_text())] == []
