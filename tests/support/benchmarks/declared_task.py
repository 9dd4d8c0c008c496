"""A task as applications declare it: with options, and a model that has an unset field."""

from pydantic import BaseModel

OPTIONS = {"max_attempts": 5, "timeout": "30s", "result_ttl": "10m"}


class Mail(BaseModel):
    text: str
    copies: int = 1


def send(mail: Mail) -> int:
    return len(mail.text)
