"""Selects the log records of consensus, because asyncio may log during any test."""


def log_records(caplog):
    return [record for record in caplog.records if record.name.startswith("raftq.consensus")]


def log_events(caplog):
    return [record.message for record in log_records(caplog)]
