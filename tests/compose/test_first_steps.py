"""An unprivileged user runs the Compose commands of the README and the manual in a fresh clone.

The tests build on each other, as the reader's steps do.
"""

import re
import shutil
from pathlib import Path

import pytest
from tests.support.deployment.compose_project import NODES, ComposeProject, patiently
from tests.support.deployment.docker_engine import USER_ID
from tests.support.documentation.manual import Page

pytestmark = [pytest.mark.compose, pytest.mark.timeout(900)]
REPORT = re.compile(r"^accepted (\d+), finished (\d+), lost (\d+), recorded twice (\d+)$", re.M)
CONNECT = '. .venv/bin/activate\nexport RAFTQ_ADDRESSES="$PWD/deploy/secrets/host.url"\n'
TWO_GROUPS = """
from raftq import App, Client
from raftq.protocol.placement import spread_group

app = App(spread=["doubles"])


@app.task(name="double", queue="doubles")
def double(number: int) -> int:
    return 2 * number


if __name__ == "__main__":
    groups = set()
    while groups != {0, 1}:
        job = double.enqueue(21)
        assert job.result(timeout="1m") == 42
        with Client() as client:
            assert client.task(job.id).state.value == "done"
        groups.add(spread_group(job.id.bytes))
"""


def docker_objects(project: ComposeProject) -> list[str]:
    """Return the containers with their start times, the volumes and the networks."""
    docker = project.engine.docker
    containers = docker("ps", "--all", "--quiet").split()
    return [
        docker("inspect", "--format", "{{.Id}} {{.State.StartedAt}}", *sorted(containers)),
        docker("images", "--quiet", "raftq:latest"),
        *sorted(docker("volume", "ls", "--quiet").split()),
        *sorted(docker("network", "ls", "--quiet").split()),
    ]


def secrets(project: ComposeProject) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in project.secrets.glob("[!.]*")}


def test_the_readme_starts_a_cluster_submits_a_task_and_loses_nothing(clone):
    (section,) = re.findall(r"^## [^\n]*Compose\n(.*?)^## ", Page("../README.md").text, re.M | re.S)
    steps = "".join(re.findall(r"^```sh\n(.*?)^```$", section, re.M | re.S))
    clone.shell("docker images --quiet raftq:latest | xargs -r docker rmi --force")
    output = clone.shell(steps)
    print(output[-1_000:])
    accepted, finished, lost, twice = map(int, REPORT.search(output).groups())
    assert accepted == finished > 1_000 and lost == twice == 0
    (task_id,) = re.findall(r"^[0-9a-f-]{36}$", output, re.M)
    assert clone.raftq("status", task_id)["state"] == "ready"


def test_only_the_user_can_read_the_secrets_and_the_image_has_none(clone):
    assert clone.secrets.stat().st_mode & 0o777 == 0o700
    assert {path.stat().st_uid for path in (clone.secrets, *clone.secrets.rglob("*"))} == {USER_ID}
    clone.compose("build")
    search = "find / -xdev -name ca.key -o -name '*.token' -o -name host.url"
    assert clone.shell(f"docker run --rm --user 0 raftq:latest {search}") == ""
    ports = clone.engine.docker("ps", "--format", "{{.Ports}}")
    assert set(re.findall(r"([^ \n]+):\d+->", ports)) == {"127.0.0.1"}


def test_the_page_leads_from_the_start_to_a_killed_leader(clone):
    before = secrets(clone)
    clone.compose("down", "--volumes")
    page = Page("getting-started/docker-compose.md")
    page.save_files(clone.directory)
    lines = "".join(page.blocks("console")).splitlines()
    output = clone.shell("\n".join(line[2:] for line in lines if line.startswith("$ ")))
    print(output)
    shown = iter(output.splitlines())
    for promised in (line for line in lines if not line.startswith("$ ")):
        pattern = ".+".join(map(re.escape, promised.split("...")))
        assert any(re.fullmatch(pattern, line) for line in shown), promised
    assert secrets(clone) == before


def test_the_tasks_survive_down_and_up(clone):
    clone.shell("docker compose up --detach")
    clone.wait_healthy()
    assert clone.shell(f"{CONNECT}python squares.py verify") == "100 of 100 results are correct"


def test_the_demo_fails_on_a_loss_and_leaves_the_users_cluster_alone(clone, directory: Path):
    """A wrapper of `docker` empties the demo's volumes while all of its nodes are killed."""
    wrapper = directory / "wrapper" / "docker"
    wrapper.parent.mkdir()
    wrapper.write_text(f"""#!/bin/sh
docker={shutil.which("docker")}
"$docker" "$@" || exit
case "$*" in *"kill n1 n2 n3")
    for volume in $("$docker" volume ls --quiet --filter name=raftq-demo-); do
        "$docker" run --rm --volume "$volume:/data" raftq:latest find /data -mindepth 1 -delete
    done
esac
""")
    wrapper.chmod(0o755)
    before = docker_objects(clone), secrets(clone)
    # These variables describe the user's own cluster, and the demo must not follow them.
    done = clone.try_shell(
        f"{CONNECT}PATH={wrapper.parent}:$PATH make demo-compose",
        COMPOSE_PROJECT_NAME="raftq",
        RAFTQ_SECRETS=str(clone.secrets),
    )
    print(done.stdout, done.stderr)
    accepted, finished, lost, _ = map(int, REPORT.search(done.stdout).groups())
    assert done.returncode != 0 and lost == accepted - finished > 0
    assert (docker_objects(clone), secrets(clone)) == before
    assert list((clone.directory / "build").iterdir()) == []


def test_a_terminated_demo_removes_its_containers(clone):
    before = docker_objects(clone)
    done = clone.try_shell("""
        mkfifo output
        .venv/bin/python -u docs/examples/demo/compose.py >output &
        exec <output
        grep --max-count=1 killed
        kill $!
        cat
        wait $!
    """)
    assert done.returncode == 130 and "Traceback" not in done.stderr, done
    assert docker_objects(clone) == before


def test_the_same_setting_reaches_a_second_group(clone):
    clone.shell("docker compose --profile groups up --detach")

    def group_states():
        return [group["state"] for group in clone.raftq("group", "list")["groups"]]

    patiently(lambda: group_states() == ["open", "open"], "the second group")
    (clone.directory / "doubles.py").write_text(TWO_GROUPS)
    clone.shell(f"{CONNECT}raftq worker doubles:app &\ntimeout 120 python doubles.py")
    status = clone.raftq("cluster", "status", "--group", "1")
    assert [node["id"] for node in status["nodes"]] == [f"g1-{node}" for node in NODES]
    clone.shell(f"{CONNECT}raftq doctor\nraftq top --once\nraftq backup saved --history")
    assert (clone.directory / "saved.group1.history").exists()
