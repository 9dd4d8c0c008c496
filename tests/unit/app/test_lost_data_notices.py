"""Notices of lost data share a report with the attempt's log."""

from tests.support.apps.encrypted_tasks import WORD, app

from raftq.app.codecs.texts import encode_log
from raftq.protocol.limits import ATTEMPT_LOG_BYTES_MAX
from raftq.protocol.wire import lost_data


def test_the_longest_notices_stay_readable_before_a_full_encrypted_log():
    notices = [lost_data.as_notice("é\n\ud800" * 1_000)] * lost_data.NOTICES_MAX
    log = lost_data.join(notices, WORD * 5_000)
    stored = encode_log(app._codecs, log, ATTEMPT_LOG_BYTES_MAX)
    assert max(len(log), len(stored)) <= ATTEMPT_LOG_BYTES_MAX
    assert lost_data.split(stored)[0] == notices and WORD.encode() not in stored.encode()
    assert app.decode(stored).endswith(WORD)  # An older node returns it in this form.
