// Not in every browser yet; without them, numbers are rounded as usual.
const { rawJSON, isRawJSON } = JSON as { rawJSON?(text: string): unknown; isRawJSON?(value: unknown): boolean };

/** JSON whose numbers are written again as they came, so that editing a payload does not round its 64-bit ids. */
export function parseExactly(text: string): unknown {
  return JSON.parse(text, (_, value, context?: { source: string }) =>
    typeof value === "number" && rawJSON && context && String(value) !== context.source
      ? rawJSON(context.source)
      : value,
  );
}

const USERS_OWN = ["payload", "input", "output", "result", "progress", "definition"];

function withPlainNumbers(value: unknown): unknown {
  if (isRawJSON?.(value)) return Number(JSON.stringify(value));
  if (Array.isArray(value)) return value.map(withPlainNumbers);
  if (typeof value !== "object" || !value) return value;
  return Object.fromEntries(
    Object.entries(value).map(([key, part]) => [key, USERS_OWN.includes(key) ? part : withPlainNumbers(part)]),
  );
}

/** An answer of the node, with long numbers kept exact in the fields that hold users' data. */
export const parseAnswer = (text: string): unknown =>
  /[:,[\s-][\d.]{16}/.test(text) ? withPlainNumbers(parseExactly(text)) : JSON.parse(text);
