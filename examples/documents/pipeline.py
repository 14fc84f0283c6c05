from boomerang_sdk import App, ChildFailed, Context
from fastapi import FastAPI
from pydantic import BaseModel

import services


class Document(BaseModel):
    tenant: str
    name: str
    pages: int


class Decision(BaseModel):
    approved: bool


api = FastAPI()
app = App()
app.client.put_queue("example-pages", concurrency_per_key=5)
approval = app.signal("approval", Decision)


@app.job(queue="example-pages")
def read_page(ctx: Context, url: str) -> str:
    return services.ocr(url)


@app.job(queue="example-documents")
def abandon(ctx: Context, doc: Document) -> None:
    services.set_status(doc.name, ctx.job.failure_of.state)


@app.job(queue="example-documents", on_failure=abandon)
def process(ctx: Context, doc: Document) -> None:
    urls = [f"{doc.tenant}/{doc.name}/{page}" for page in range(1, doc.pages + 1)]
    results = ctx.call_all_settled(read_page, urls, concurrency_key=doc.tenant)
    texts = [None if isinstance(text, ChildFailed) else text for text in results]
    ctx.step("save", services.save_draft, doc.name, texts)
    decision = ctx.wait(approval, timeout="3 days")
    status = "published" if decision and decision.payload.approved else "rejected"
    ctx.step("finish", services.set_status, doc.name, status)


@api.post("/documents")
def submit(doc: Document):
    return {"id": process.enqueue(doc, labels={"tenant": doc.tenant}).id}


@api.get("/documents/{id}")
def progress(id: str):
    job = process.handle(id).get()
    return {"state": job.state, "pages": job.children}


@api.post("/documents/{id}/approval")
def decide(id: str, decision: Decision):
    process.handle(id).signal(approval, decision)


@api.delete("/documents/{id}")
def cancel(id: str):
    process.handle(id).cancel()
