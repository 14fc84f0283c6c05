import type { Api } from "../../api/types";

/** How much of a log is on the page at a time, however long it is. */
export const WINDOW_BYTES = 64 * 1024;

export interface Piece {
  text: string;
  stderr: boolean;
}

const COLOUR_CODES = /\x1b\[[0-9;?]*[A-Za-z]/g;

/** The end of `pieces` and `chunks` together, at most a window long. */
export function appended(pieces: Piece[], chunks: Api["LogChunk"][]): Piece[] {
  const kept: Piece[] = [];
  let room = WINDOW_BYTES;
  for (const chunk of [...pieces, ...chunks].reverse()) {
    if (room === 0) break;
    const text = (chunk.text ?? "").slice(-room).replace(COLOUR_CODES, "");
    const stderr = Boolean(chunk.stderr);
    const later = kept.at(-1);
    if (later?.stderr === stderr) later.text = text + later.text;
    else kept.push({ text, stderr });
    room -= Math.min(room, chunk.text?.length ?? 0);
  }
  return kept.reverse();
}

/** An offset one to two windows before the end of a log, by bisection: about twenty reads of one byte for 100 MB. */
export async function tailOffset(hasByteAt: (offset: number) => Promise<boolean>): Promise<number> {
  let [low, high] = [0, 2 * WINDOW_BYTES];
  while (await hasByteAt(high)) [low, high] = [high, high * 8];
  while (low > 0 && high - low > WINDOW_BYTES) {
    const middle = Math.floor((low + high) / 2);
    if (await hasByteAt(middle)) low = middle;
    else high = middle;
  }
  return Math.max(0, low - WINDOW_BYTES);
}
