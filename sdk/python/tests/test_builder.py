from datetime import timedelta

import pytest

from boomerang_sdk import Workflow


def test_builder_encodes_references_durations_and_handlers() -> None:
    flow = Workflow("ship", timeout=timedelta(seconds=60))
    price = flow.step(
        "price",
        handler=print,
        payload=flow.input("items"),
        retry={"attempts": 2, "interval_max": timedelta(seconds=2)},
    )
    flow.step(
        "more",
        after=[price],
        if_=price.output("big"),
        children=price.output(),
        templates={"rest": {"sleep": timedelta(seconds=0.5)}},
    )
    flow.finally_(workflow="close", input=0.5)
    assert flow.handlers == {"ship.price": print}
    assert flow.definition == {
        "timeout": "1m",
        "steps": [
            {
                "id": "price",
                "handler": "ship.price",
                "payload": "{{input.items}}",
                "retry": {"attempts": 2, "interval_max": "2s"},
            },
            {
                "id": "more",
                "after": ["price"],
                "if": "{{steps.price.output.big}}",
                "children": "{{steps.price.output}}",
                "templates": {"rest": {"sleep": "500ms"}},
            },
        ],
        "finally": {"workflow": "close", "input": 0.5},
    }


def test_compensation_registers_its_handler() -> None:
    flow = Workflow("ship")
    flow.step(
        "charge",
        handler="charge",
        compensate={"handler": print, "timeout": timedelta(minutes=1), "include_failed": True},
    )
    assert flow.handlers == {"ship.charge.compensate": print}
    assert flow.definition["steps"][0]["compensate"] == {
        "handler": "ship.charge.compensate",
        "timeout": "1m",
        "include_failed": True,
    }


def test_renamed_step_keeps_its_handler_names() -> None:
    flow = Workflow("trial")
    flow.step("nudge", original_id="remind", handler=print, compensate={"handler": repr})
    assert flow.handlers == {"trial.remind": print, "trial.remind.compensate": repr}
    assert flow.definition["steps"] == [
        {
            "id": "nudge",
            "handler": "trial.remind",
            "compensate": {"handler": "trial.remind.compensate"},
        }
    ]
    with pytest.raises(ValueError, match=r"trial.remind"):
        flow.step("remind", handler=repr)
