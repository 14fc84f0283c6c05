import { Component, type ReactNode, useEffect, useRef } from "react";
import { useRights } from "../api/session";
import { route } from "../lib/route";
import { t } from "../texts";
import { DialogOutlet } from "../ui/Dialog";
import { Failure } from "../ui/Loaded";
import { Empty, Page } from "../ui/Page";
import { clearToasts, Toasts } from "../ui/Toasts";
import { Sidebar } from "./Sidebar";
import { TopBar } from "./TopBar";
import { PLACES } from "./places";

export function Shell() {
  const { page, id, search } = route.use();
  const main = useRef<HTMLElement>(null);
  const here = `${search.namespace}/${page}/${id}`;
  const before = useRef(here);

  // As after loading a page, keyboard and screen reader go on at the top of its content.
  useEffect(() => {
    if (before.current === here) return;
    before.current = here;
    main.current!.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [here]);

  // An undo would go to the wrong namespace.
  useEffect(() => clearToasts, [search.namespace]);

  return (
    <div className="shell">
      <button className="skip unseen" onClick={() => main.current!.focus()}>
        {t.shell.skipToContent}
      </button>
      <Sidebar />
      <TopBar />
      <main ref={main} tabIndex={-1}>
        <Boundary key={here}>
          <Content />
        </Boundary>
      </main>
      <DialogOutlet />
      <Toasts />
    </div>
  );
}

function Content() {
  const { page, id } = route.use();
  const may = useRights();
  const place = PLACES.find((place) => place.page === page);
  if (!place)
    return (
      <Page title={t.shell.noSuchPage}>
        <Empty text={t.shell.tryFind} />
      </Page>
    );
  if (!place.allowed(may))
    return (
      <Page title={place.title}>
        <Empty text={t.shell.notAllowed} />
      </Page>
    );
  return id && place.One ? <place.One id={id} /> : <place.List />;
}

/** Keeps the navigation usable when a page throws. */
class Boundary extends Component<{ children: ReactNode }> {
  state = { error: null };
  static getDerivedStateFromError = (error: Error) => ({ error });

  render() {
    if (!this.state.error) return this.props.children;
    return (
      <Page title={t.shell.crashed}>
        <Failure error={this.state.error} />
      </Page>
    );
  }
}
