"""Tests functions whose annotations are neither strings nor evaluated when they are defined.

This file must not import `annotations` from `__future__`.
"""

from decimal import Decimal
from typing import TYPE_CHECKING

import pytest

from boomerang_sdk import App
from boomerang_sdk.testing import DevNode

if TYPE_CHECKING:
    from fractions import Fraction

    from boomerang_sdk import AsyncContext, Context


def test_unused_annotations_may_exist_only_for_type_checkers() -> None:
    app = App()

    def add_tax(price: Decimal, rate: Fraction | None = None) -> Decimal:
        return price * 2

    @app.job()
    def work(ctx: Context, price: Decimal) -> Decimal:
        return ctx.step("tax", add_tax, price) + price

    with DevNode() as dev, dev.serve(app):
        assert work.enqueue(Decimal("1.10")).result(timeout="1m") == Decimal("3.30")


def test_undefined_payload_type_is_named() -> None:
    def work(ctx: Context, payload: Fraction) -> None: ...

    with pytest.raises(TypeError, match=r"annotations of work: .*Fraction"):
        App().job()(work)


def test_wrong_context_is_rejected() -> None:
    def work(ctx: AsyncContext, payload: None) -> None: ...

    with pytest.raises(TypeError, match="takes an AsyncContext"):
        App().job()(work)  # type: ignore[arg-type]
