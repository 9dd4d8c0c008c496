"""Run a task without nodes or a worker. Run `python without_cluster.py`."""

from mailing import app, send_mail

app.run_without_cluster()
job = send_mail.enqueue("ada@example.org", "Hello")
print(job.result("30s"))  # Hello to ada@example.org
