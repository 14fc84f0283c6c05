import { call } from "./client";
import type { Api } from "./types";

/** Changes some overrides of a concurrency key. Keeps the others, which a PUT would replace. */
export async function changeKeyOverrides(name: string, key: string, changes: Api["KeyOverrides"]) {
  const { keys } = await call("get /v1/queues/{name}/keys", { name, key });
  const overrides = { ...keys[0]?.overrides, ...changes };
  if (overrides.paused || overrides.concurrency != null || overrides.rate_limit != null)
    await call("put /v1/queues/{name}/keys/{key}", { name, key }, overrides);
  else await call("delete /v1/queues/{name}/keys/{key}", { name, key });
}
