import { expect, test } from "vitest";
import { urlOf } from "../api/client";
import { navigate, link, linkWithParams, route } from "./route";

test("IDs and filters with special characters round-trip through the URL", () => {
  navigate(link("schedules", "a/b?c#%", { client: "#17", label: "k=v&w" }));
  expect(route.get()).toEqual({ page: "schedules", id: "a/b?c#%", search: { client: "#17", label: "k=v&w" } });
});

test("changing a filter drops the cursor, and all URLs keep the namespace", () => {
  navigate("#/tasks?namespace=shop&cursor=c&client=ann");
  expect(linkWithParams({ state: "queued" })).toBe("#/tasks?namespace=shop&client=ann&state=queued");
  expect(link("jobs")).toBe("#/jobs?namespace=shop");
  expect(urlOf("get /v1/tasks/{id}", { id: "a/b" })).toBe("v1/tasks/a%2Fb?namespace=shop");
});
