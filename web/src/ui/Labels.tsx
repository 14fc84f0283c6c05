import { formatLabels } from "../lib/format";
import { listLink } from "../lib/route";

/** Displays labels as links to the list on `page`, filtered by that label. */
export function Labels({ labels, page }: { labels?: Record<string, string>; page: string }) {
  return formatLabels(labels).map((label) => (
    <a key={label} className="chip" href={listLink(page, page === "search" ? { q: label } : { label })}>
      {label}
    </a>
  ));
}
