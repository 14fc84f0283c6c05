import { Fragment, useEffect, useRef } from "react";
import { useRights } from "../api/session";
import { link, route } from "../lib/route";
import { t } from "../texts";
import { Brand } from "./Brand";
import { PLACES } from "./places";

export function Sidebar() {
  const current = route.use().page;
  const may = useRights();
  const ref = useRef<HTMLElement>(null);

  // On a phone it is a strip that scrolls sideways.
  useEffect(() => {
    const nav = ref.current!;
    nav.scrollLeft = (nav.querySelector<HTMLElement>("[aria-current]")?.offsetLeft ?? 0) - nav.clientWidth / 3;
  }, [current]);

  return (
    <nav ref={ref} className="sidebar" aria-label={t.shell.pages}>
      <Brand />
      {PLACES.filter((place) => place.allowed(may)).map(({ page, title, section, icon }, at, all) => (
        <Fragment key={page}>
          {section && section !== all[at - 1]?.section && <small>{section}</small>}
          <a href={link(page)} aria-current={page === current ? "page" : undefined}>
            <svg viewBox="0 0 16 16" aria-hidden>
              <path d={icon} />
            </svg>
            {title}
          </a>
        </Fragment>
      ))}
    </nav>
  );
}
