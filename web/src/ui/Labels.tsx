import { labelTexts } from "../lib/format";
import { listLink } from "../lib/route";

/** Labels, each of which opens the list of what has it. */
export function Labels({ labels, page }: { labels?: Record<string, string>; page: string }) {
  return labelTexts(labels).map((label) => (
    <a key={label} className="chip" href={listLink(page, { label })}>
      {label}
    </a>
  ));
}
