const plain = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });

export const figure = (value: number) => plain.format(value);

export const sum = (values: number[]) => values.reduce((total, value) => total + value, 0);

export function byteSize(bytes: number): string {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${figure(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** A text as it is, anything else as indented JSON. */
export const pretty = (value: unknown) => (typeof value === "string" ? value : (JSON.stringify(value, null, 2) ?? ""));

/** A name of the API, such as `no_leader`, for people. */
export const inWords = (name: string) => name.replaceAll("_", " ");

export const splitList = (text = "", separator = ",") =>
  text
    .split(separator)
    .map((item) => item.trim())
    .filter(Boolean);

export const labelTexts = (labels: Record<string, string> = {}) =>
  Object.entries(labels).map(([key, value]) => `${key}=${value}`);
