import { Fragment, useEffect, useRef } from "react";
import { usePermissions } from "../api/session";
import { link, route } from "../lib/route";
import { useApprovalCount } from "../pages/workflows/approvals";
import { t } from "../texts";
import { Brand } from "./Brand";
import { PAGES } from "./pages";

export function Sidebar() {
  const current = route.use().page;
  const can = usePermissions();
  const approvals = useApprovalCount(can.view);
  const ref = useRef<HTMLElement>(null);

  // On narrow screens the sidebar scrolls horizontally. Keep the current link in view.
  useEffect(() => {
    const nav = ref.current!;
    nav.scrollLeft = (nav.querySelector<HTMLElement>("[aria-current]")?.offsetLeft ?? 0) - nav.clientWidth / 3;
  }, [current]);

  return (
    <nav ref={ref} className="sidebar" aria-label={t.shell.pages}>
      <Brand />
      {PAGES.filter((definition) => definition.allowed(can)).map(({ page, title, section, icon }, index, all) => (
        <Fragment key={page}>
          {section && section !== all[index - 1]?.section && <small>{section}</small>}
          <a href={link(page)} aria-current={page === current ? "page" : undefined}>
            <svg viewBox="0 0 16 16" aria-hidden>
              <path d={icon} />
            </svg>
            {title} {page === "approvals" && approvals && <span className="count warn">{approvals}</span>}
          </a>
        </Fragment>
      ))}
    </nav>
  );
}
