import { expect, test } from "vitest";
import { urlOf } from "../api/client";
import { go, link, refined, route } from "./route";

test("any id and any filter survive the address", () => {
  go(link("schedules", "a/b?c#%", { client: "#17", label: "k=v&w" }));
  expect(route.get()).toEqual({ page: "schedules", id: "a/b?c#%", search: { client: "#17", label: "k=v&w" } });
});

test("another filter drops the cursor, and the namespace goes everywhere", () => {
  go("#/tasks?namespace=shop&cursor=c&client=ann");
  expect(refined({ state: "out" })).toBe("#/tasks?namespace=shop&client=ann&state=out");
  expect(link("jobs")).toBe("#/jobs?namespace=shop");
  expect(urlOf("get /v1/tasks/{id}", { id: "a/b" })).toBe("v1/tasks/a%2Fb?namespace=shop");
});
