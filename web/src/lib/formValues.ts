import { t } from "../texts";
import { viewerZone } from "./clock";
import { splitList } from "./format";
import { parseLossless } from "./json";
import { fromWallTime } from "./time";

/** Typed access to form fields. Empty optional fields are `undefined`, so requests omit them. */
export class FormValues {
  constructor(private readonly data: FormData) {}

  raw(name: string) {
    return String(this.data.get(name) ?? "");
  }

  text(name: string) {
    return this.raw(name).trim() || undefined;
  }

  number(name: string) {
    return this.text(name) ? Number(this.raw(name)) : undefined;
  }

  /** Whether the form contains this text field, even if the field is empty. */
  has(name: string) {
    return this.data.has(name);
  }

  checked(name: string) {
    return this.data.has(name);
  }

  /** The value of a select. The caller must ensure that `T` matches its options. */
  choice<T extends string | null>(name: string) {
    return this.text(name) as T | undefined;
  }

  timestamp(name: string) {
    const wall = this.text(name);
    return wall && fromWallTime(wall, viewerZone.get());
  }

  json(name: string) {
    const text = this.text(name);
    try {
      return text && parseLossless(text);
    } catch (error) {
      throw new Error(t.invalidJson(name, (error as Error).message));
    }
  }

  /**
   * Parses one `Name: value` per line. Rejects an empty value, which is a stored header that was
   * not entered again.
   */
  headers(name: string): Record<string, string> {
    return Object.fromEntries(
      splitList(this.raw(name), "\n").map((line, index) => {
        const [, header, value] = /^([^:\s]+):\s*(.*)$/.exec(line) ?? [];
        // The message does not quote the line, which may be a secret.
        if (!header) throw new Error(t.invalidHeader(index + 1));
        if (!value) throw new Error(t.missingHeaderValue(header));
        return [header, value];
      }),
    );
  }

  labels(name: string): Record<string, string> {
    return Object.fromEntries(
      splitList(this.raw(name)).map((label) => {
        const separator = label.indexOf("=");
        if (separator < 1) throw new Error(t.invalidLabel(label));
        return [label.slice(0, separator), label.slice(separator + 1)];
      }),
    );
  }
}
