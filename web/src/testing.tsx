import { cleanup, configure, fireEvent, render, screen, within } from "@testing-library/react";
import { afterEach, vi } from "vitest";
import { QueryClientProvider } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { cache } from "./api/queries";
import { SessionContext } from "./api/session";
import type { Api } from "./api/types";
import { navigate } from "./lib/route";
import { closeDialog, DialogOutlet } from "./ui/Dialog";
import { clearToasts, Toasts } from "./ui/Toasts";

configure({ asyncUtilTimeout: 20_000 });

afterEach(() => {
  cleanup();
  closeDialog();
  clearToasts();
  cache.clear();
  navigate("#/");
  vi.useRealTimers();
  vi.unstubAllGlobals();
});

interface RecordedRequest {
  endpoint: string;
  query: Record<string, string>;
  body: Record<string, unknown>;
  headers: Record<string, string>;
}

export const errorResponse = (status: number, problem: Partial<Api["Problem"]> = {}) =>
  Response.json(problem, { status });

/**
 * Stubs `fetch` with handlers keyed by endpoint, such as `GET v1/tasks`. Other endpoints return
 * 404. The returned array records each request.
 */
export function mockServer(handlers: Record<string, (request: RecordedRequest) => unknown>): RecordedRequest[] {
  const requests: RecordedRequest[] = [];
  vi.stubGlobal("fetch", async (url: string, { method = "GET", body = "{}", headers = {} }) => {
    const [path, query] = url.split("?");
    const request = {
      endpoint: `${method} ${path}`,
      query: Object.fromEntries(new URLSearchParams(query)),
      body: JSON.parse(body),
      headers,
    };
    requests.push(request);
    const response = (await handlers[request.endpoint]?.(request)) ?? errorResponse(404);
    return response instanceof Response ? response : Response.json(response);
  });
  return requests;
}

/** A session for the client "ann". It has producer permissions, with `rights` as overrides. */
export const sessionWith = (rights: Partial<Api["Session"]["rights"]> = {}): Api["Session"] => ({
  client: "ann",
  namespace: "default",
  namespaces: ["default"],
  roles: [],
  rights: {
    create: true,
    read: "own",
    change: "own",
    edit_content: "own",
    work: false,
    operate: false,
    administer: false,
    manage_cluster: false,
    ...rights,
  },
});

export const OPERATOR = sessionWith({
  create: false,
  read: "all",
  change: "all",
  edit_content: "none",
  operate: true,
});

export const buttonLabels = () => screen.queryAllByRole("button").map((button) => button.textContent);

export function renderWithSession(content: ReactNode, session = sessionWith()) {
  return render(
    <QueryClientProvider client={cache}>
      <SessionContext value={session}>
        {content}
        <DialogOutlet />
        <Toasts />
      </SessionContext>
    </QueryClientProvider>,
  );
}

/** Clicks a button in the open dialog, or on the page if no dialog is open. */
export async function clickButton(name: string) {
  fireEvent.click(await within(document.querySelector("dialog") ?? document.body).findByRole("button", { name }));
}

export const fillField = (label: string, value: string) =>
  fireEvent.change(screen.getByLabelText(label, { selector: "input, select, textarea" }), { target: { value } });

export const SAMPLE_TASK: Api["Task"] = {
  id: "t1",
  name: "report",
  client: "ann",
  state: "scheduled",
  version: 3,
  labels: {},
  due: "2030-01-01T10:00:07.123Z",
  first_due: "2030-01-01T10:00:07.123Z",
  created: "2029-01-01T00:00:00Z",
  occurrence: 0,
  attempt: 1,
  payload: "hello",
  content_type: "text/plain",
  callback: { url: "tcp://127.0.0.1:9" },
};
