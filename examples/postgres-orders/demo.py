"""Places three orders with shop.py, and receives the reminders."""

import json
import os
import threading
import time
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer

import psycopg
import shop

reminded: set[int] = set()


class Reminders(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        reminded.add(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["order"])
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def reminder_state(order: int) -> str:
    url = f"{os.environ['BOOMERANG_URL']}/v1/tasks/key:example-order-{order}"
    # Keys belong to a client, so ask as the relay's client.
    headers = {"Authorization": f"Bearer {os.environ['BOOMERANG_POSTGRES_TOKEN']}"}
    try:
        with urllib.request.urlopen(urllib.request.Request(url, headers=headers)) as response:
            return json.load(response)["state"]
    except urllib.error.HTTPError as error:
        return json.load(error)["code"]


receiver = HTTPServer(("127.0.0.1", 0), Reminders)
threading.Thread(target=receiver.serve_forever, daemon=True).start()
reminder_url = f"http://127.0.0.1:{receiver.server_port}/reminders"

with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as db:
    shop.create_tables(db)
    try:
        shop.place_order(db, 1, 0, reminder_url)
    except psycopg.errors.CheckViolation:
        print("order 1 is invalid, and is rolled back")
    shop.place_order(db, 2, 5, reminder_url)
    shop.pay_order(db, 2)
    print("order 2 is placed and paid")
    shop.place_order(db, 3, 1, reminder_url)
    print("order 3 is placed")

while not reminded or reminder_state(3) != "succeeded":
    time.sleep(0.2)
print("reminders received:", sorted(reminded))
for order in (1, 2, 3):
    print(f"reminder for order {order}: {reminder_state(order)}")
