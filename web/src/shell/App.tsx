import { useQuery } from "@tanstack/react-query";
import { useEffect } from "react";
import { call, hasStatus } from "../api/client";
import { sessionQuery } from "../api/queries";
import { SessionContext } from "../api/session";
import { route } from "../lib/route";
import { MINUTE } from "../lib/time";
import { t } from "../texts";
import { Failure, useLastError } from "../ui/Loaded";
import { Brand } from "./Brand";
import { Login } from "./Login";
import { Shell } from "./Shell";

/** The panel for whoever is logged in, the login for anybody else. */
export function App() {
  const { namespace } = route.use().search;
  const query = useQuery({
    ...sessionQuery(namespace),
    refetchInterval: ({ state }) => (hasStatus(state.error, 401) ? false : state.error ? 3000 : MINUTE),
  });
  const error = useLastError(query);
  useProlongation(Boolean(query.data?.expires) && !error);

  if (hasStatus(error, 401)) return <Login ended={query.data !== undefined} />;
  if (query.data)
    return (
      <SessionContext value={query.data}>
        <Shell />
      </SessionContext>
    );
  if (!error) return <div aria-busy />;
  return (
    <main className="login">
      <Brand />
      <Failure error={error} />
      {namespace && <a href="#/">{t.shell.ownNamespace}</a>}
    </main>
  );
}

/** Prolongs the session while a person is at work. Polling does not, so a panel left alone is logged out. */
function useProlongation(enabled: boolean) {
  useEffect(() => {
    if (!enabled) return;
    let last = 0;
    function prolong() {
      if (Date.now() - last < MINUTE) return;
      last = Date.now();
      // If the session has ended, the next read says so.
      call("post /v1/session/refresh", {}).catch(() => {});
    }
    const listening = new AbortController();
    for (const event of ["click", "keyup", "wheel"])
      addEventListener(event, prolong, { signal: listening.signal, passive: true });
    return () => listening.abort();
  }, [enabled]);
}
