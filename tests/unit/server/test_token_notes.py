"""Which tokens files count as different, and for how long an expiry is reported."""

import re
import shlex
import time

import pytest
from msgspec import structs
from prometheus_client.parser import text_string_to_metric_families
from tests.support.real_nodes.own_tokens import ADMIN, line
from tests.support.real_nodes.secured import make_token, replace

from raftq.protocol import limits
from raftq.protocol.auth.credentials import token_hash
from raftq.protocol.auth.token_notes import token_notes
from raftq.protocol.errors import Forbidden
from raftq.server.access.authentication import TokenFile, node_tokens
from raftq.server.monitoring.token_metrics import token_metrics

MAILER = line("mailer", ":role=work,view:queue=a,b")


@pytest.fixture
def load(tmp_path):
    def load(*lines):
        replace(tmp_path / "tokens", "\n".join(lines))
        return TokenFile(tmp_path / "tokens")

    return load


def notes_of(*files):
    notes = token_notes({f"n{n}": node_tokens(file) for n, file in enumerate(files, 1)})
    assert all(note.is_note for note in notes)
    return notes


def samples(file, name):
    families = token_metrics(node_tokens(file), "id")
    return [sample for family in families for sample in family.samples if sample.name == name]


def fingerprint(file):
    (sample,) = samples(file, "raftq_tokens_fingerprint")
    (family,) = text_string_to_metric_families(f"x {sample.value}\n")
    return family.samples[0].value


@pytest.mark.parametrize(
    ("lines", "differs"),
    [
        ([MAILER, ADMIN], False),
        (["\ufeff# ours\r", "", f" {ADMIN} \r", MAILER], False),
        ([ADMIN, MAILER, ADMIN], False),
        ([f"admin:{token_hash('admin').upper()}:role=admin:queue=*", MAILER], False),
        ([ADMIN, line("mailer", ":queue=b,a,a:role=view,work")], False),
        ([ADMIN, line("mailer"), MAILER], False),  # The last line of a token applies.
        ([ADMIN, MAILER, line("mailer")], True),
        ([ADMIN], True),
        ([ADMIN, MAILER, line("mailer", token="new")], True),
        ([ADMIN, line("mailer", ":role=work:queue=a,b")], True),
        ([ADMIN, line("mailer", ":role=work,view:queue=a")], True),
        ([ADMIN, line("mailer", ":role=work,view:queue=a,b", days=90)], True),
    ],
)
def test_only_the_effect_of_a_file_makes_a_difference(load, lines, differs):
    usual, other = load(ADMIN, MAILER), load(*lines)
    notes = notes_of(usual, other, usual)
    assert [note.code for note in notes] == ["tokens_differ"] * differs
    assert all("of n2 differ from those of n1, n3" in x.text and "mailer" in x.text for x in notes)
    assert (fingerprint(usual) != fingerprint(other)) == differs


@pytest.mark.parametrize("lines", [[ADMIN], []])
def test_a_node_without_a_tokens_file_differs_only_from_nodes_with_one(load, lines):
    (note,) = notes_of(load(*lines), load(*lines), None)
    assert "n3 has no tokens file" in note.text
    assert fingerprint(None) != fingerprint(load(*lines))
    assert not notes_of(None, None)


def test_a_rejected_file_is_reported_until_it_is_corrected(load, tmp_path):
    file = load(ADMIN, MAILER)
    replace(tmp_path / "tokens", "admin:rq_secret")
    file.refresh()
    (note,) = notes_of(file)
    assert note.code == "tokens_file_rejected"
    assert "line 1" in note.text and "rq_secret" not in note.text
    assert samples(file, "raftq_tokens_file_rejected")[0].value == 1
    replace(tmp_path / "tokens", ADMIN)
    file.refresh()
    assert not notes_of(file)
    assert samples(file, "raftq_tokens_file_rejected")[0].value == 0


@pytest.mark.parametrize(
    ("days", "is_reported"),
    [(None, False), (14.1, False), (13.9, True), (0.01, True), (-13.9, True), (-14.1, False)],
)
def test_an_expiry_is_reported_once_from_two_weeks_before_to_two_after(load, days, is_reported):
    file = load(ADMIN, line("mailer", days=days))
    notes = notes_of(file, file)
    assert [(x.code, "mailer" in x.text) for x in notes] == [("token_expires", True)] * is_reported
    left = [sample.value for sample in samples(file, "raftq_token_expiry_seconds")]
    assert any(seconds < 14 * 86_400 for seconds in left) == is_reported


def test_an_expired_token_is_reported_while_a_client_presents_it(load):
    file = load(line("mailer", days=-100))
    with pytest.raises(Forbidden):
        file.check("mailer")
    file.refresh(force=True)
    assert notes_of(file) and samples(file, "raftq_token_expiry_seconds")
    later_ms = int(time.time() * 1_000) + 15 * limits.DAY_MS
    assert not token_notes({"n1": structs.replace(node_tokens(file), now_ms=later_ms)})


def test_a_successor_changes_the_advice_and_only_removing_the_old_line_ends_it(load):
    old, new = line("mailer", days=3), line("mailer", token="new", days=90)
    assert "`raftq token new mailer --expires 90d`" in notes_of(load(old))[0].advice
    (note,) = notes_of(load(old, new))
    assert token_hash("mailer")[:8] in note.advice and token_hash("new")[:8] in note.advice
    assert "token new" not in note.advice
    assert samples(load(old, new), "raftq_token_expiry_seconds")[0].value < 3 * 86_400
    assert not notes_of(load(new))


def test_following_the_advice_ends_the_note_and_keeps_the_permissions(load):
    old = line("mailer", ":role=view,work:queue=a.*,b", days=3)
    file = load(ADMIN, old)
    command, prefix = re.findall("`(.*?)`", notes_of(file)[0].advice)
    token, new = make_token(*shlex.split(command.removeprefix("raftq token new")))
    renewed = load(*(x for x in (ADMIN, old, new) if not x.startswith(prefix)))
    before, after = file.check("mailer"), renewed.check(token)
    assert (after.name, after.roles, after.queues) == (before.name, before.roles, before.queues)
    assert not notes_of(renewed)


def test_notes_and_labels_are_bounded(load):
    file = load(*(line(f"t{n}", days=1 + n / 100) for n in range(limits.TOKENS_MAX)))
    notes = notes_of(file, load(ADMIN))
    assert len(notes) <= 12 and max(len(note.text) for note in notes) < 400
    names = [sample.labels["token"] for sample in samples(file, "raftq_token_expiry_seconds")]
    assert names == [f"t{n}" for n in range(100)]


def test_a_connection_ends_when_a_later_line_replaces_its_grant(load, tmp_path):
    file = load(ADMIN)
    grant = file.check("admin")
    replace(tmp_path / "tokens", f"{ADMIN}\n{line('admin', ':role=view')}")
    file.refresh()
    assert not file.grants(grant) and file.grants(file.check("admin"))
