import { createContext, use } from "react";
import type { Api } from "./types";

export const SessionContext = createContext<Api["Session"] | null>(null);

export const useSession = () => use(SessionContext)!;

/**
 * The session's permissions, used to decide which pages and actions to display. The server still
 * authorizes every request.
 */
export function usePermissions() {
  const { rights, client } = useSession();
  const { read, manage_cluster, ...others } = rights;
  const covers = (extent: Api["PermissionScope"], owner: string) =>
    extent === "all" || (extent === "own" && owner === client);
  return {
    ...others,
    view: read !== "none",
    viewAll: read === "all",
    manageCluster: manage_cluster,
    change: (owner = client) => covers(rights.change, owner),
    editContent: (owner = client) => covers(rights.edit_content, owner),
  };
}

export type Permissions = ReturnType<typeof usePermissions>;
