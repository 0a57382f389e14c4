"""Flask-Session: every number is a visitor with a cookie."""

from collections import defaultdict

from common import connect, serve
from flask import Flask, session
from flask_session import Session

store = connect()
app = Flask(__name__)
app.config.update(SESSION_TYPE="redis", SESSION_REDIS=store, PROPAGATE_EXCEPTIONS=True)
Session(app)
visitors = defaultdict(app.test_client)


@app.post("/<int:number>")
def remember(number):
    session["square"] = number * number
    return ""


@app.get("/")
def recall():
    return str(session.get("square", 0))


@app.delete("/")
def forget():
    session.clear()
    return ""


def tour(number):
    visitor = app.test_client()
    visitor.post(f"/{number}")
    key = f"session:{visitor.get_cookie('session').value}"
    assert store.ttl(key) > 0
    visitor.delete("/")
    assert not store.exists(key)


serve(put=lambda n: visitors[n].post(f"/{n}"), get=lambda n: visitors[n].get("/").text, tour=tour)
