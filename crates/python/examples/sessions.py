"""A web application with sessions and a rate limiter.

gunicorn --preload --workers 2 sessions:app
session=$(curl -s -d ada 127.0.0.1:8000/login)
curl -H "Session: $session" -d 'buy tea' 127.0.0.1:8000/note
curl -H "Session: $session" 127.0.0.1:8000/note
curl -H "Session: $session" -X POST 127.0.0.1:8000/renew
"""

import json
import logging
import os
import secrets
from http import HTTPStatus
from wsgiref.types import StartResponse, WSGIEnvironment

import database

import quorate

SESSION_TTL = int(os.environ.get("SESSION_TTL", 1800))
# A user may make this many requests in a window, which starts with the first of them.
RATE_LIMIT = int(os.environ.get("RATE_LIMIT", 100))
RATE_WINDOW = int(os.environ.get("RATE_WINDOW", 60))


def handle(db: quorate.Client, route: str, token: str, body: str) -> tuple[int, str]:
    if route == "POST /login":
        token = secrets.token_hex(16)
        db.put(f"sessions/{token}", json.dumps({"user": body, "note": ""}), ttl=SESSION_TTL)
        return 200, token

    if (entry := db.get_entry(f"sessions/{token}")) is None:
        return 401, "log in first"
    session = json.loads(entry.value)
    if db.increment(f"hits/{session['user']}", ttl=RATE_WINDOW, keep_ttl=True) > RATE_LIMIT:
        return 429, "too many requests"

    match route:
        case "GET /note":
            return 200, session["note"]
        case "POST /note":
            value = json.dumps(session | {"note": body})
            # Without the condition, a session that has just expired would return without a TTL.
            if db.put(entry.key, value, keep_ttl=True, if_revision=entry.revision):
                return 200, "saved"
            return 409, "the session has changed"
        case "POST /renew":
            return (200, "renewed") if db.expire(entry.key, SESSION_TTL) else (401, "log in first")
    return 404, "no such page"


def app(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    route = f"{environ['REQUEST_METHOD']} {environ['PATH_INFO']}"
    body = environ["wsgi.input"].read(4096).decode(errors="replace")
    try:
        with database.client() as db:
            status, text = handle(db, route, environ.get("HTTP_SESSION", "")[:32], body)
    except quorate.Invalid as error:
        status, text = 400, str(error)
    except quorate.Error as error:
        logging.warning("%s failed: %s", route, error)
        status, text = 503, "try again"
    start_response(f"{status} {HTTPStatus(status).phrase}", [("Content-Type", "text/plain")])
    return [text.encode()]
