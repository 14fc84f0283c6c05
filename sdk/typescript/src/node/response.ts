import { Buffer } from "node:buffer";

import type { HttpResponse } from "../transport.js";

/** Limit for the response head, and for each line of the chunked encoding. */
const HEAD_BYTES_MAX = 64 << 10;
const BODY_BYTES_MAX = 256 << 20;
const STATUS_LINE = /^HTTP\/1\.[01] [1-9]\d\d[ \r]/;
const CONTENT_LENGTH = /\r\ncontent-length:[ \t]*(\d{1,15})[ \t]*\r\n/i;
const REPEATED_CONTENT_LENGTH = /\r\ncontent-length:.*\r\ncontent-length:/is;
const TRANSFER_ENCODING = /\r\ntransfer-encoding:/i;
const CLOSES = /^HTTP\/1\.0|\r\nconnection:[^\r]*close/i;
const CHUNK_SIZE = /^([\da-f]{1,12})[ \t]*(?:;|$)/i;

/** Incremental parser for one HTTP/1.1 response. Input can be split at any byte. */
export class ResponseParser implements HttpResponse {
  status = 0;
  text = "";
  /** Whether the connection can carry another request once this response is complete. */
  keepAlive = false;
  /** The status line and headers, each followed by CRLF. */
  #head = "";
  /** What comes after the next `#bodyBytesLeft` bytes. */
  #next: "head" | "chunk-size" | "chunk-end" | "trailer" | "end" = "head";
  /** Bytes left in the body or the current chunk. Infinite if the body ends with the connection. */
  #bodyBytesLeft = 0;
  /** The body so far is in the first `#bodyBytes` bytes. Unused if it arrives in one piece. */
  #body: Buffer | undefined;
  #bodyBytes = 0;
  /** An incomplete head or line. */
  #partial: Buffer | undefined;

  get headers(): HttpResponse["headers"] {
    return {
      get: (name) => new RegExp(`\r\n${name}:([^\r]*)`, "i").exec(this.#head)?.[1]!.trim() ?? null,
    };
  }

  /**
   * Returns true once the response is complete, and throws if it is malformed. The caller may
   * overwrite `data` afterwards.
   */
  read(data: Buffer): boolean {
    if (this.#partial) data = Buffer.concat([this.#partial, data]);
    this.#partial = undefined;
    let offset = 0;
    for (;;) {
      if (this.#bodyBytesLeft) {
        const end = Math.min(data.length, offset + this.#bodyBytesLeft);
        this.#bodyBytesLeft -= end - offset;
        const isWholeBody = this.#next === "end" && !this.#bodyBytesLeft && !this.#body;
        if (isWholeBody) this.text = data.toString("utf8", offset, end);
        else if (end > offset) this.#append(data.subarray(offset, end));
        offset = end;
        if (this.#bodyBytesLeft) return false;
      }
      if (this.#next === "end") {
        // Surplus bytes must not be mistaken for the response to the next request.
        if (offset < data.length) this.keepAlive = false;
        return this.#finish();
      }
      const terminator = this.#next === "head" ? "\r\n\r\n" : "\r\n";
      const end = data.indexOf(terminator, offset, "latin1");
      if (end < 0) {
        if (data.length - offset > HEAD_BYTES_MAX)
          throw new Error("the response headers are too large");
        this.#partial = Buffer.from(data.subarray(offset));
        return false;
      }
      if (this.#next === "head") this.#readHead(data.toString("latin1", offset, end + 2));
      else this.#readLine(data.toString("latin1", offset, end));
      offset = end + terminator.length;
    }
  }

  /** Handles the end of the connection. Returns true if that completes the response. */
  end(): boolean {
    return this.#bodyBytesLeft === Infinity && this.#finish();
  }

  #append(part: Buffer): void {
    const size = this.#bodyBytes + part.length;
    if (size > BODY_BYTES_MAX)
      throw new Error(`the response is larger than ${BODY_BYTES_MAX >> 20} MiB`);
    if (!this.#body || size > this.#body.length) {
      const larger = Buffer.allocUnsafe(Math.min(2 * size, BODY_BYTES_MAX));
      this.#body?.copy(larger, 0, 0, this.#bodyBytes);
      this.#body = larger;
    }
    this.#bodyBytes += part.copy(this.#body, this.#bodyBytes);
  }

  #finish(): true {
    if (this.#body) this.text = this.#body.toString("utf8", 0, this.#bodyBytes);
    return true;
  }

  #readHead(head: string): void {
    if (!STATUS_LINE.test(head)) throw new Error("the response is not HTTP/1.1");
    this.status = Number(head.slice(9, 12));
    // The final response follows an informational one.
    if (this.status < 200) return;
    this.#head = head;
    this.keepAlive = !CLOSES.test(head);
    this.#next = "end";
    if (this.status === 204 || this.status === 304) return;
    if (TRANSFER_ENCODING.test(head)) {
      if (this.headers.get("Transfer-Encoding")?.toLowerCase() !== "chunked")
        throw new Error("unsupported Transfer-Encoding");
      this.#next = "chunk-size";
      return;
    }
    const length = CONTENT_LENGTH.exec(head);
    const isRepeated = length && REPEATED_CONTENT_LENGTH.test(head);
    const isMalformed = !length && this.headers.get("Content-Length") !== null;
    if (isRepeated || isMalformed) throw new Error("invalid Content-Length");
    this.#bodyBytesLeft = length ? Number(length[1]) : Infinity;
    if (!length) this.keepAlive = false;
  }

  #readLine(line: string): void {
    if (this.#next === "trailer") {
      if (!line) this.#next = "end";
    } else if (this.#next === "chunk-end") {
      if (line) throw new Error("a chunk is longer than its declared size");
      this.#next = "chunk-size";
    } else {
      const size = CHUNK_SIZE.exec(line);
      if (!size) throw new Error("invalid chunk size");
      this.#bodyBytesLeft = parseInt(size[1]!, 16);
      this.#next = this.#bodyBytesLeft ? "chunk-end" : "trailer";
    }
  }
}
