"""`ringgossip.torch` saves what `torch.save` saves, and says why a version cannot be loaded."""

import subprocess
from collections import namedtuple
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from ringgossip.client import Client
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.torch import latest, save
from tests.helpers.cluster import Cluster
from tests.helpers.lazy_torch import needs_torch, torch

# torch warns that sparse layouts are in beta.
pytestmark = [needs_torch, pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

Pair = namedtuple("Pair", "value step")


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    cluster = Cluster(tmp_path_factory.mktemp("torch"))
    try:
        yield cluster.start(1)[0].client
    finally:
        assert cluster.close() == []


TENSORS: dict[str, Callable[[Any], Any]] = {
    "dense": lambda dense: dense,
    "coo": lambda dense: dense.to_sparse(),
    "csr": lambda dense: dense.to_sparse_csr(),
    "csc": lambda dense: dense.to_sparse_csc(),
    "bsr": lambda dense: dense.to_sparse_bsr((2, 2)),
    "conjugate": lambda dense: (dense * 1j).conj(),
    "quantized": lambda dense: torch.quantize_per_tensor(dense, 1.0, 0, torch.qint8),
    "parameter": lambda dense: torch.nn.Parameter(dense),
    "in a graph": lambda dense: dense.requires_grad_() * 2,
}


@pytest.mark.parametrize("kind", TENSORS)
def test_tensor_survives_under_another_default_device(client: Client, tmp_path: Path, kind: str) -> None:
    def make() -> Any:
        return TENSORS[kind](torch.eye(4))

    tensor, name = make(), f"{kind}.pth"
    empty = [torch.empty(0), torch.empty(0, dtype=torch.int8)]
    with torch.device("meta"):  # stands in for a GPU
        saving = save(client, {"pair": Pair(tensor, 1), "empty": empty}, name, folder=tmp_path)
    if not tensor.is_quantized:
        tensor.detach().zero_()
    saving.result()
    loaded, expected = torch.load(tmp_path / name, weights_only=False)["pair"].value, make()
    assert (type(loaded), loaded.layout, loaded.device.type) == (type(expected), expected.layout, "cpu")
    assert torch.equal(loaded.to_dense(), expected.to_dense())


def test_whole_module_keeps_its_tied_parameters(client: Client, tmp_path: Path) -> None:
    model = torch.nn.Sequential(torch.nn.Embedding(4, 4), torch.nn.Linear(4, 4))
    model[1].weight = model[0].weight
    model.last_output = model(torch.arange(4))  # not a leaf, so `copy.deepcopy` refuses it
    save(client, model, "module.pth", folder=tmp_path).result()
    loaded = torch.load(tmp_path / "module.pth", weights_only=False)
    assert loaded[1].weight is loaded[0].weight
    assert torch.equal(loaded(torch.arange(4)), model.last_output)


@pytest.mark.parametrize("name", ["tied.safetensors", "tied.pth"])
def test_tied_and_channels_last_weights_round_trip(client: Client, name: str) -> None:
    pytest.importorskip("safetensors")
    model = torch.nn.Sequential(torch.nn.Conv2d(3, 3, 2), torch.nn.Conv2d(3, 3, 2))
    model.to(memory_format=torch.channels_last)
    model[1].weight = model[0].weight
    state = model.state_dict()
    with torch.device("meta"):
        save(client, state, name).result()
        loaded = next(latest(client, name)).state_dict
    assert loaded.keys() == state.keys()
    assert all(torch.equal(loaded[key], state[key]) for key in state)


def test_safetensors_refuses_at_once_what_the_format_cannot_hold(client: Client) -> None:
    with pytest.raises(UsageError, match=r"the entry 'step'.*save it as \.pth"):
        save(client, {"weight": torch.ones(1), "step": 3}, "nested.safetensors")


def test_load_error_has_the_reason_from_torch(client: Client, tmp_path: Path) -> None:
    torch.save({"run": subprocess.run}, tmp_path / "code.pth")
    client.publish("models", tmp_path / "code.pth")
    with pytest.raises(OperationFailed, match=r"GLOBAL \w+\.run") as raised:
        next(latest(client, "code.pth"))
    assert str(raised.value).isprintable()


@pytest.mark.parametrize("name", ["text.pth", "text.safetensors"])
def test_file_of_another_format_is_an_operation_failure(client: Client, tmp_path: Path, name: str) -> None:
    pytest.importorskip("safetensors")
    (tmp_path / name).write_text("hello, this is not a checkpoint")
    client.publish("models", tmp_path / name)
    with pytest.raises(OperationFailed, match=r"cannot be loaded: \S"):
        next(latest(client, name))
