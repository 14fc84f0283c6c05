"""Plays two customers and an attacker against app.py."""

import os
import time

import httpx
from boomerang_sdk import Boomerang

shop = httpx.Client(base_url=os.environ["SHOP_URL"], timeout=30)
boomerang = Boomerang(os.environ.get("BOOMERANG_URL", "http://127.0.0.1:9974"))


def add_item(customer: str, item: str) -> None:
    print(f"{customer} adds {item}")
    shop.post(f"/carts/{customer}/items/{item}").raise_for_status()


add_item("bob", "coffee")
print("bob checks out")
shop.post("/carts/bob/checkout").raise_for_status()

add_item("ada", "tea")
for item in ("cups", "honey"):
    before = boomerang.get_task("key:cart-ada")
    time.sleep(0.5)
    add_item("ada", item)
    after = boomerang.get_task("key:cart-ada")
    assert after.id == before.id and after.due != before.due, "the reminder should be postponed"

while boomerang.get_task("key:cart-ada").ended is None:
    time.sleep(0.2)
for customer in ("ada", "bob"):
    print(f"reminder for {customer}: {boomerang.get_task(f'key:cart-{customer}').state}")

path, forged = "/webhooks/cart-reminder", {"customer": "ada"}
print("webhook without the token:", shop.post(path, json=forged).status_code)
shop.headers["Authorization"] = f"Bearer {os.environ['WEBHOOK_TOKEN']}"
print("webhook with the token, but unsigned:", shop.post(path, json=forged).status_code)
