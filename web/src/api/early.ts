// Imported first: every page waits for the session, which is under way while the other modules start.
import { route } from "../lib/route";
import { cache, sessionQuery } from "./queries";

void cache.prefetchQuery(sessionQuery(route.get().search.namespace));
