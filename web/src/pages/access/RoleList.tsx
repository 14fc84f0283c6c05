import { useApi } from "../../api/queries";
import { useSession } from "../../api/session";
import type { Api } from "../../api/types";
import { t } from "../../texts";
import { Loaded } from "../../ui/Loaded";
import { Page } from "../../ui/Page";
import { type Column, Table } from "../../ui/Table";

const right = (title: string, name: keyof Api["Role"]): Column<Api["Role"]> => [
  title,
  ({ [name]: value }) =>
    !value || value === "none" ? (
      <span className="muted">{t.access.no}</span>
    ) : (
      <span className="badge good">{value === true ? t.access.yes : value}</span>
    ),
];

export function RoleList() {
  const query = useApi("get /v1/roles", {}, { every: false });
  return (
    <Page title={t.roles}>
      <p className="muted">{t.access.yourRoles(useSession().roles)}</p>
      <Loaded query={query}>
        {({ roles }) => (
          <Table
            label={t.roles}
            rows={roles}
            rowKey={(role) => role.name}
            columns={[
              [t.access.role, (role) => role.name],
              right(t.access.register, "register"),
              right(t.access.see, "see"),
              right(t.access.change, "change"),
              right(t.work, "work"),
              right(t.access.operate, "operate"),
              right(t.access.administer, "administer"),
            ]}
          />
        )}
      </Loaded>
    </Page>
  );
}
