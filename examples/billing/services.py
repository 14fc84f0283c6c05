"""Stands in for your payment provider, mail server and account database."""

from decimal import Decimal

declined_cards: set[str] = set()


def charge_card(customer: str, invoice: str, amount: Decimal) -> bool:
    # An interrupted step runs again, so a real provider must charge each invoice only once.
    is_accepted = customer not in declined_cards
    print(f"  charge of ${amount} for {invoice}: {'accepted' if is_accepted else 'declined'}")
    return is_accepted


def send_email(customer: str, text: str) -> None:
    print(f"  email to {customer}: {text}")


def lock_account(customer: str) -> None:
    print(f"  locked the account of {customer}")
