import { createContext, use } from "react";
import type { Api } from "./types";

export const SessionContext = createContext<Api["Session"] | null>(null);

export const useSession = () => use(SessionContext)!;

/** What to offer. The node decides anew with each request. */
export function useRights() {
  const { rights, client } = useSession();
  return {
    ...rights,
    see: rights.see !== "none",
    seeAll: rights.see === "all",
    change: (owner = client) => rights.change === "all" || (rights.change === "own" && owner === client),
  };
}

export type Rights = ReturnType<typeof useRights>;
