import { t } from "../texts";
import { hasStatus } from "./client";

/** Throws unless the look-up finds nothing: a PUT that is meant to create would silently replace. */
export async function mustBeNew(name: string, lookUp: Promise<unknown>) {
  const found = await lookUp.catch((error) => (hasStatus(error, 404) ? undefined : Promise.reject(error)));
  if (found) throw new Error(t.taken(name));
}
