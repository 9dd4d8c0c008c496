"""A Flask site. Run `flask --app flask_site run` and `raftq worker mailing:app`."""

from uuid import UUID

from flask import Blueprint, Flask, request
from flask.typing import ResponseReturnValue
from mailing import send_mail

from raftq import Conflict, OutcomeUnknown, TaskState, UnavailableError, UnknownTask

mails = Blueprint("mails", __name__, url_prefix="/mails")


@mails.put("/<uuid:id>")
def put_mail(id: UUID) -> ResponseReturnValue:
    """Enqueue a mail. The client chooses the id, so a retried request is deduplicated."""
    form = request.form
    job = send_mail.options(id=id).enqueue(form["address"], form["subject"])
    return {"created": job.created}, 202


@mails.get("/<uuid:id>")
def get_mail(id: UUID) -> ResponseReturnValue:
    """Return the task's state, and its result once it is done."""
    job = send_mail.job(id)
    status = job.status()
    is_done = status.state is TaskState.DONE
    return {"state": status.state, "result": job.result() if is_done else None}


@mails.errorhandler(UnknownTask)
def handle_unknown_task(error: UnknownTask) -> ResponseReturnValue:
    """Respond with 404 if the mail is unknown or its result has expired."""
    return {"detail": str(error)}, 404


@mails.errorhandler(Conflict)
def handle_conflict(error: Conflict) -> ResponseReturnValue:
    """Respond with 409 if a different mail already has this id."""
    return {"detail": str(error)}, 409


@mails.errorhandler(UnavailableError)
@mails.errorhandler(OutcomeUnknown)
def handle_outage(error: Exception) -> ResponseReturnValue:
    """Respond with 503 if the cluster is unavailable. The client can safely retry."""
    return {"detail": str(error)}, 503, {"Retry-After": "1"}


def create_app() -> Flask:
    """Create the Flask application. The raftq App needs no initialization."""
    site = Flask(__name__)
    site.register_blueprint(mails)
    return site
