import { memo, useEffect, useState } from "react";
import { call } from "../api/client";
import { cache } from "../api/queries";
import { useSession } from "../api/session";
import { chooseZone, viewerZone, zones } from "../lib/clock";
import { go, listLink, route } from "../lib/route";
import { t } from "../texts";
import { openDialog } from "../ui/Dialog";
import { announce } from "../ui/Toasts";
import { Connection } from "./Connection";
import { Palette } from "./Palette";

const find = () => openDialog(<Palette />);

function onKey(event: KeyboardEvent) {
  if (event.key !== "k" || !(event.ctrlKey || event.metaKey)) return;
  event.preventDefault();
  if (!document.querySelector("dialog[open]")) find();
}

async function logOut(event: { stopPropagation(): void }) {
  // As a sign of activity, the click would race to set the cookie again.
  event.stopPropagation();
  await call("delete /v1/session", {}).then(() => cache.resetQueries(), announce);
}

/** Its hundreds of options are made when somebody turns to it: they would delay the first page. */
function ZoneChoice() {
  const current = viewerZone.use();
  const [isFilled, setFilled] = useState(false);
  const fill = () => setFilled(true);
  return (
    <select
      aria-label={t.shell.timeZone}
      value={current}
      onFocus={fill}
      onPointerDown={fill}
      onChange={({ target }) => chooseZone(target.value)}
    >
      {(isFilled ? zones() : [current]).map((zone) => (
        <option key={zone}>{zone}</option>
      ))}
    </select>
  );
}

export const TopBar = memo(function TopBar() {
  const session = useSession();
  useEffect(() => {
    addEventListener("keydown", onKey);
    return () => removeEventListener("keydown", onKey);
  }, []);
  return (
    <header className="topbar">
      <button className="find" aria-keyshortcuts="Control+K" onClick={find}>
        {t.shell.findAnything}
        <kbd aria-hidden>{t.shell.ctrlK}</kbd>
      </button>
      <Connection />
      {session.namespaces.length > 1 && (
        <select
          aria-label={t.shell.namespace}
          value={session.namespace}
          onChange={({ target }) => go(listLink(route.get().page, { namespace: target.value }))}
        >
          {session.namespaces.map((name) => (
            <option key={name}>{name}</option>
          ))}
        </select>
      )}
      <ZoneChoice />
      <span className="chip" title={session.roles.join(", ")}>
        {session.client}
      </span>
      {session.expires && (
        <button className="quiet" onClick={logOut}>
          {t.shell.logOut}
        </button>
      )}
    </header>
  );
});
