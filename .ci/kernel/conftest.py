"""Each scenario gets a new virtual machine, a node in it (`guest`), and a node outside (`host`)."""

import os

import pytest
from machine import Machine
from nodes import Node

_LOG_LINES = 30


@pytest.fixture
def file_system():
    return "ext4"


@pytest.fixture
def machine(tmp_path, file_system):
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    machine = Machine(tmp_path, file_system, subnet=worker)
    try:
        machine.create()
        yield machine
    finally:
        machine.destroy()
        for log in sorted(tmp_path.glob("*.log")):  # pytest shows this if the scenario has failed.
            print(f"--- {log}", *log.read_text(errors="replace").splitlines()[-_LOG_LINES:], sep="\n")


@pytest.fixture
def guest(machine, tmp_path):
    node = Node("/disk/home", machine.address, machine.shell, tmp_path / "guest.log")
    yield node
    node.kill_all()


@pytest.fixture
def host(machine, tmp_path):
    def shell(command):
        return ["sh", "-c", command]

    node = Node(str(tmp_path / "home"), machine.host_address, shell, tmp_path / "host.log")
    yield node
    node.kill_all()
