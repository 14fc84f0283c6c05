"""Only mypy and pyright read this file. Each fails if a line lacks the error that it ignores."""

from dataclasses import dataclass
from typing import Optional, Union, assert_type

from boomerang_sdk import App, AsyncContext, ChildFailed, Context, JobDefinition, Signal

app = App()


@dataclass
class Invoice:
    total: int
    tenant: str = ""


def charge(invoice: Invoice) -> bool:
    return True


async def charge_async(invoice: Invoice) -> bool:
    return True


paid = app.signal("paid", Invoice)
render = app.declare("render", Invoice, bytes, key=lambda invoice: invoice.tenant)
give_up = app.declare("give_up", Invoice)
count = app.declare("count", list[str], int)
assert_type(give_up, JobDefinition[Invoice, None])


@app.job(Invoice, key=lambda invoice: invoice.tenant, on_failure=give_up)
def collect(ctx: Context, invoice: Invoice) -> str:
    assert_type(ctx.step("charge", charge, invoice), bool)
    assert_type(ctx.step("charge", charge_async, invoice), bool)
    assert_type(ctx.with_result(bool).step("charge", lambda: charge(invoice)), bool)
    assert_type(ctx.call_all(collect_async, [invoice]), list[str])
    assert_type(ctx.call(render, invoice), bytes)
    assert_type(ctx.wait(paid), Optional[Signal[Invoice]])
    print(f"{ctx.call(count, [])}")
    ctx.step("charge", charge, 17)  # type: ignore
    ctx.call(collect, 17)  # type: ignore
    return 17  # type: ignore


@app.job(on_failure=give_up)
async def collect_async(ctx: AsyncContext, invoice: Invoice) -> str:
    assert_type(await ctx.step("charge", charge, invoice), bool)
    assert_type(await ctx.step("charge", charge_async, invoice), bool)
    assert_type(await ctx.call_all_settled(collect, [invoice]), list[Union[str, ChildFailed]])
    assert_type(await ctx.wait(paid), Optional[Signal[Invoice]])
    await collect.enqueue_async("invoice")  # type: ignore
    return assert_type(await (await collect.enqueue_async(invoice)).result_async(), str)


@render.implement
async def render_pdf(ctx: AsyncContext, invoice: Invoice) -> bytes:
    return b""


@count.implement
def count_words(ctx: Context, words: list[str]) -> int:
    return len(words)


def length(ctx: Context, text: str) -> int:
    return len(text)


assert_type(app.job(key=str)(length), JobDefinition[str, int])
render.implement(length)  # type: ignore
app.job(Invoice)(length)  # type: ignore
app.job(on_failure=give_up)(length)  # type: ignore
app.job(str, on_failure=give_up)  # type: ignore
app.job(Invoice, key=lambda invoice: invoice.tennant)  # type: ignore
app.job(Invoice, concurrency_key=lambda invoice: invoice.tennant)  # type: ignore
app.job(key=lambda invoice: invoice.tennant)  # type: ignore
app.job(key=lambda invoice: invoice.tennant, on_failure=give_up)  # type: ignore
app.declare("a", Invoice, key=lambda invoice: invoice.tennant)  # type: ignore
app.declare("a", str, on_failure=give_up)  # type: ignore
collect.enqueue({"total": 1})  # type: ignore
collect.enqueue(Invoice(totl=1))  # type: ignore
collect.enqueue(Invoice(1), dealy="1h")  # type: ignore
app.schedule("monthly", collect, 17, cron="0 0 1 * *")  # type: ignore
total: int = collect.enqueue(Invoice(1)).result()  # type: ignore
handle = collect_async.enqueue(Invoice(1))
handle.signal(paid, Invoice(1))
handle.signal("paid", {"total": 1})
handle.signal(paid, 17)  # type: ignore
handle.signal(paid)  # type: ignore
handle.signal("paid", Invoice(1))  # type: ignore
