"""The tasks that the examples in this directory share. Run `raftq worker mailing:app`."""

from raftq import App, current

app = App()  # Connects to RAFTQ_ADDRESSES, or else to `raftq dev`.


@app.task(queue="mail", max_attempts=5, timeout="30s")
async def send_mail(address: str, subject: str) -> str:
    """Pretend to send a mail."""
    current().logger.info("sending")
    await current().aemit("status", "sending")
    return f"{subject} to {address}"


@app.task(queue="texts")
def count_words(text: str) -> int:
    """Count the words in a string."""
    return len(text.split())
