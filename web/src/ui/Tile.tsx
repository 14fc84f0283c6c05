import type { ReactNode } from "react";

interface Props {
  title: string;
  href?: string;
  value?: string;
  tone?: string | false;
  note?: ReactNode;
}

/** One large figure. Place it in an element of the class `tiles`. */
export function Tile({ title, href, value = "–", tone, note }: Props) {
  return (
    <a className="card tile" href={href}>
      <h2>{title}</h2>
      <p>
        <b className={tone || undefined}>{value}</b> {note && <span className="note">{note}</span>}
      </p>
    </a>
  );
}
