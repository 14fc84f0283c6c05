import { refusalOf } from "./client";

export type ConnectionState = "connecting" | "live" | "lost";

/** The node sends something every 15 seconds. */
const SILENCE_MAX_MS = 35_000;

/** Milliseconds until the next try, spread so that not all panels come back at once. */
export const backOff = (failures: number) => Math.min(250 * 2 ** failures, 10_000) * (0.75 + Math.random() / 4);

interface Listener {
  onEvent(data: string): void;
  onState(state: ConnectionState): void;
}

async function* messages(response: Response) {
  const reader = response.body!.getReader();
  const decoder = new TextDecoder();
  let rest = "";
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const blocks = (rest + decoder.decode(part.value, { stream: true })).split("\n\n");
    rest = blocks.pop()!;
    yield blocks.map((block) => {
      const lines = block.split("\n");
      const field = (start: string) => lines.find((line) => line.startsWith(start))?.slice(start.length);
      return { id: field("id: "), event: field("event: "), data: field("data: ") };
    });
  }
}

/**
 * Follows server-sent events until the returned function is called. Unlike `EventSource` it backs off, notices silence,
 * survives an error status, and tells the regular end of a stream from a lost connection.
 */
export function followStream(url: string, listener: Listener): () => void {
  let connection: AbortController;
  let timer: ReturnType<typeof setTimeout>;
  let stopped = false;
  let lastId = "";
  let failures = 0;

  function after(ms: number, action: () => void) {
    clearTimeout(timer);
    if (!stopped) timer = setTimeout(action, ms);
  }
  const awaitSign = () => after(SILENCE_MAX_MS, () => connection.abort());

  async function connect() {
    connection = new AbortController();
    awaitSign();
    try {
      const response = await fetch(url, {
        headers: { Accept: "text/event-stream", ...(lastId && { "Last-Event-ID": lastId }) },
        signal: connection.signal,
      });
      if (!response.ok) throw await refusalOf(response);
      listener.onState("live");
      for await (const batch of messages(response)) {
        awaitSign();
        for (const { id, event, data } of batch) {
          if (stopped) return;
          if (event === "problem") throw new Error(data);
          lastId = id ?? lastId;
          if (data) listener.onEvent(data);
        }
      }
      failures = 0;
    } catch {
      connection.abort();
      failures += 1;
      if (!stopped) listener.onState("lost");
    }
    after(backOff(failures), connect);
  }

  void connect();
  return () => {
    stopped = true;
    clearTimeout(timer);
    connection.abort();
  };
}
