"""Only `mypy --strict` reads this file. It fails if a line lacks the error that it ignores."""

from dataclasses import dataclass

from typing_extensions import assert_type

from boomerang_sdk import App, AsyncApp, AsyncContext, Context

app = App()
async_app = AsyncApp()


@dataclass
class Invoice:
    total: int


def charge(invoice: Invoice) -> bool:
    return True


async def charge_async(invoice: Invoice) -> bool:
    return True


@app.job()
def collect(ctx: Context, invoice: Invoice) -> str:
    assert_type(ctx.step("charge", charge, invoice), bool)
    assert_type(ctx.call_all(collect, [invoice]), list[str])
    ctx.step("charge", charge, 17)  # type: ignore[arg-type]
    ctx.call(collect, 17)  # type: ignore[misc]
    return 17  # type: ignore[return-value]


@async_app.job()
async def collect_async(ctx: AsyncContext, invoice: Invoice) -> str:
    assert_type(await ctx.step("charge", charge, invoice), bool)
    assert_type(await ctx.step("charge", charge_async, invoice), bool)
    await collect_async.enqueue("invoice")  # type: ignore[arg-type]
    return assert_type(await (await collect_async.enqueue(invoice)).result(), str)


collect.enqueue({"total": 1})  # type: ignore[arg-type]
collect.enqueue(Invoice(totl=1))  # type: ignore[call-arg]
collect.enqueue(Invoice(1), dealy="1h")  # type: ignore[call-arg]
app.schedule("monthly", collect, 17, cron="0 0 1 * *")  # type: ignore[misc]
total: int = collect.enqueue(Invoice(1)).result()  # type: ignore[assignment]
