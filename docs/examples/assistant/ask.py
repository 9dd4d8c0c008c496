"""Asks the agent for a refund, and lets you approve or deny it."""

from assistant import answer

job = answer.enqueue("What did I pay for orders 17 and 18? The first one arrived broken.")
for item in job.feed():
    if item.name == "approval":
        reply = input(f"Allow {item.value['tool']} {item.value['args']}? [y/N] ")
        job.signal(item.value["signal"], reply.strip().lower() == "y")
print(job.result())
