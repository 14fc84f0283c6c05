"""Stores each order and its payment reminder in one PostgreSQL transaction."""

import psycopg
from psycopg.types.json import Jsonb


def create_tables(db: psycopg.Connection) -> None:
    db.execute("""
        CREATE TEMPORARY TABLE orders (
            id integer PRIMARY KEY,
            quantity integer NOT NULL CHECK (quantity > 0),
            paid boolean NOT NULL DEFAULT false
        )
    """)


def place_order(db: psycopg.Connection, order: int, quantity: int, reminder_url: str) -> None:
    reminder = {
        "key": f"example-order-{order}",
        "delay": "5s",
        "callback": reminder_url,
        "payload": {"order": order},
    }
    with db.transaction():
        db.execute("SELECT boomerang.create_task(%s)", [Jsonb(reminder)])
        db.execute("INSERT INTO orders (id, quantity) VALUES (%s, %s)", [order, quantity])


def pay_order(db: psycopg.Connection, order: int) -> None:
    with db.transaction():
        db.execute("UPDATE orders SET paid = true WHERE id = %s", [order])
        db.execute("SELECT boomerang.cancel_task(%s)", [f"example-order-{order}"])
