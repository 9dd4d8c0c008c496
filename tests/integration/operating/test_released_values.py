"""The releases and the present version read each other's models, dataclasses and numbers."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.compatibility import released
from tests.support.fork_server import Program

from raftq.cli.commands.task import _encode_json_signal
from raftq.cli.inputs.call_arguments import json_or_text
from raftq.protocol.wire.envelope import call_payload

PROGRAM = Path(released.__file__).with_name("released_programs") / "generated_table.py"
COMMITS = released.RELEASES
SEEDS = 50


def table(release, written_by=None):
    foreign = {name: each["stored"] for name, each in (written_by or {}).items()}
    if release is None:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = Program([sys.executable, PROGRAM], **pipes)
    else:
        process = release.start(PROGRAM)
    with process:
        try:
            printed, _ = process.communicate(json.dumps({"seeds": SEEDS, "foreign": foreign}), 90)
        finally:
            process.kill()
    return json.loads(printed)


@pytest.fixture(scope="module")
def present():
    return table(None)


@pytest.fixture(scope="module")
def releases():
    return {each: released.unpack(each) for each in COMMITS}


@pytest.mark.parametrize("commit", COMMITS)
def test_a_release_and_the_present_version_read_each_other(releases, present, commit):
    old = table(releases[commit], written_by=present)
    new = table(None, written_by=old)
    readable = {name: each for name, each in old.items() if each["own"] is not None}
    assert len(readable) > len(old) * 0.8
    changed = sum(each["stored"] != present[name]["stored"] for name, each in readable.items())
    assert changed > 20 if commit in COMMITS[:3] else changed == 0
    for name, each in readable.items():
        assert new[name]["foreign"] == each["own"], name
        typed = old[name.replace(" without a type", "")]
        # The first release rejects the class tag of a value that it read as the wrong class.
        if commit != released.COMMIT or typed["own"] == typed["given"]:
            assert each["foreign"] == each["own"], name


WORKER = """
import sys
from decimal import Decimal
from pydantic import BaseModel, Field
from raftq import App
from raftq.app.serialization.serializer import MsgpackSerializer
from raftq.app.serialization.step_values import signal_type

class User(BaseModel):
    number: int = Field(0, validation_alias="id", serialization_alias="userId")

app = App()

@app.task(name="pay")
def pay(amount: Decimal, share: float): ...

@app.task(name="greet")
def greet(user: User): ...

if sys.argv[1:]:
    print(signal_type(MsgpackSerializer(), float).decode(bytes.fromhex(sys.argv[3]), "signal", ""))
    print(pay.decode_arguments(bytes.fromhex(sys.argv[1]))[0])
    print(greet.decode_arguments(bytes.fromhex(sys.argv[2]))[0])
else:
    print(greet.payload((User(id=3),), {}, {}).hex())
"""


def test_a_released_worker_reads_exact_numbers_and_aliased_arguments(releases, tmp_path):
    program = tmp_path / "worker.py"
    program.write_text(WORKER)
    aliased = subprocess.check_output([sys.executable, program], text=True, timeout=60).strip()
    exact = call_payload("pay", [json_or_text("19.90"), json_or_text("0.50")], {}).hex()
    signal = _encode_json_signal("0.50").hex()
    with releases[released.THIRD_COMMIT].start(program, exact, aliased, signal) as process:
        printed, _ = process.communicate(timeout=60)
    assert printed.splitlines() == ["0.5", "[Decimal('19.9'), 0.5]", "[User(number=3)]"]
