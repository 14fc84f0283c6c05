import { useApi } from "../../api/queries";
import { useSession } from "../../api/session";
import type { Api } from "../../api/types";
import { t } from "../../texts";
import { QueryView } from "../../ui/QueryView";
import { Page } from "../../ui/Page";
import { type Column, Table } from "../../ui/Table";

const permissionColumn = (title: string, name: keyof Api["Role"]): Column<Api["Role"]> => [
  title,
  ({ [name]: value }) =>
    !value || value === "none" ? (
      <span className="muted">{t.access.no}</span>
    ) : (
      <span className="badge good">{value === true ? t.access.yes : value}</span>
    ),
];

export function RoleList() {
  const query = useApi("get /v1/roles", {}, { pollMs: false });
  return (
    <Page title={t.roles}>
      <p className="muted">{t.access.yourRoles(useSession().roles)}</p>
      <QueryView query={query}>
        {({ roles }) => (
          <Table
            label={t.roles}
            rows={roles}
            rowKey={(role) => role.name}
            columns={[
              [t.access.role, (role) => role.name],
              permissionColumn(t.access.create, "create"),
              permissionColumn(t.access.view, "read"),
              permissionColumn(t.access.change, "change"),
              permissionColumn(t.work, "work"),
              permissionColumn(t.access.operate, "operate"),
              permissionColumn(t.access.administer, "administer"),
            ]}
          />
        )}
      </QueryView>
    </Page>
  );
}
