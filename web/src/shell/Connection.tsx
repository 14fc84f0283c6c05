import { useEffect, useState } from "react";
import { urlOf } from "../api/client";
import { cache, refresh } from "../api/queries";
import { type ConnectionState, followStream } from "../api/stream";
import { route } from "../lib/route";
import { createStore } from "../lib/store";
import { t } from "../texts";
import { toneOf } from "../ui/Badge";

const visible = createStore(!document.hidden);
document.addEventListener("visibilitychange", () => visible.set(!document.hidden));

/** The state of the event stream. Events are not kept: however many come, live queries are read again once a second. */
export function Connection() {
  const [state, setState] = useState<ConnectionState>("connecting");
  const url = urlOf("get /v1/events", { namespace: route.use().search.namespace });
  const isVisible = visible.use();

  useEffect(() => {
    // A browser has six connections to a host for all its tabs.
    if (!isVisible) return;
    let news = false;
    let wasLost = false;
    const stop = followStream(url, {
      onEvent: () => (news = true),
      onState(next) {
        if (wasLost && next === "live") refresh();
        wasLost = next === "lost";
        setState(next);
      },
    });
    const timer = setInterval(() => {
      if (news)
        void cache.invalidateQueries({ predicate: (query) => query.meta?.live === true }, { cancelRefetch: false });
      news = false;
    }, 1000);
    return () => {
      stop();
      clearInterval(timer);
    };
  }, [url, isVisible]);

  return (
    <span role="status" className={`connection ${toneOf(state)}`} data-connection={state}>
      {t.connection[state]}
    </span>
  );
}
