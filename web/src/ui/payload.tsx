import type { Api } from "../api/types";
import { pretty } from "../lib/format";
import { FormValues } from "../lib/formValues";
import { t } from "../texts";
import { Card, Code, EmptyState } from "./Page";
import { TextArea } from "./fields";

type Payload = Api["Payload"];

const isJson = (type?: string | null) => /[/+]json\s*(;|$)/i.test(type ?? "");

function asText({ payload, payload_base64, content_type }: Payload): string {
  return payload_base64 ?? (isJson(content_type) ? JSON.stringify(payload, null, 2) : pretty(payload));
}

const titleOf = (source: Payload) => (source.payload_base64 ? t.payloadBase64 : t.payload);

export function PayloadCard({ source, emptyText = t.noPayload }: { source: Payload; emptyText?: string }) {
  return (
    <Card title={titleOf(source)} actions={<small>{source.content_type}</small>}>
      {asText(source) ? <Code value={asText(source)} /> : <EmptyState text={emptyText} />}
    </Card>
  );
}

export function PayloadField({ source = {} }: { source?: Payload }) {
  return <TextArea label={titleOf(source)} name="payload" initial={asText(source)} />;
}

/** The payload of a `PayloadField`, whether it was edited or not. */
export function readPayload(values: FormValues, original: Payload = {}) {
  const { payload, payload_base64, content_type } = original;
  return readEditedPayload(values, original) ?? { payload, payload_base64, content_type };
}

/**
 * Returns the Base64-encoded content of a `PayloadField`, or `undefined` if the field is absent or
 * unchanged. Keeps the original content type, and infers one for a new payload.
 */
export function readEditedPayload(values: FormValues, original: Payload = {}) {
  const text = values.raw("payload");
  if (!values.has("payload") || text === asText(original).replace(/\r\n?/g, "\n")) return undefined;
  if (original.payload_base64) return { payload_base64: text.trim(), content_type: original.content_type };
  const content_type =
    original.content_type ?? (/^\s*[{[]/.test(text) ? "application/json" : "text/plain; charset=utf-8");
  // Throws if the text is not valid JSON.
  if (isJson(content_type)) values.json("payload");
  const bytes = Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte));
  return { payload_base64: btoa(bytes.join("")), content_type };
}
