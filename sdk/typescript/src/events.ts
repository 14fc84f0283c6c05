import { errorFromProblem } from "./errors.js";
import type { Event } from "./models.js";
import { parseEvent } from "./wire.js";

/** A node sends data at least every 15 s, so a stream that is idle for this long is dead. */
export const IDLE_TIMEOUT_MS = 30_000;

/** Delay before reconnecting after a node closes the stream. */
export const RECONNECT_DELAY_MS = 500;

/**
 * Incremental parser for `text/event-stream`. Chunks can be split at any byte. An incomplete event
 * at the end of the stream is dropped.
 */
export class EventReader {
  readonly #decoder = new TextDecoder();
  #partialLine = "";
  #fields: Record<string, string> = {};

  /** Yields the events that this chunk completes. Throws if the server sent a `problem` event. */
  *read(chunk: Uint8Array): Generator<Event> {
    const lines = (this.#partialLine + this.#decoder.decode(chunk, { stream: true })).split("\n");
    this.#partialLine = lines.pop()!;
    for (const line of lines) {
      if (line) {
        const colon = line.indexOf(":");
        this.#fields[line.slice(0, colon)] = line.slice(colon + 1).trim();
        continue;
      }
      const { event: kind, data } = this.#fields;
      this.#fields = {};
      if (!data) continue;
      if (kind === "problem") throw errorFromProblem(JSON.parse(data));
      yield parseEvent(JSON.parse(data));
    }
  }
}
