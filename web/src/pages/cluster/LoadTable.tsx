import { useApi } from "../../api/queries";
import { formatBytes, formatNumber } from "../../lib/format";
import { t } from "../../texts";
import { Card } from "../../ui/Page";
import { QueryView } from "../../ui/QueryView";
import { Table } from "../../ui/Table";

const BUSIEST_MAX = 10;

/** The namespaces that cause the most requests and deliveries, and the one that stores the most. */
export function LoadTable() {
  const query = useApi("get /v1/cluster/load", {}, { pollMs: 5000 });
  return (
    <QueryView query={query}>
      {({ namespaces, is_complete }) => {
        const largest = [...namespaces].sort((a, b) => b.stored_bytes - a.stored_bytes)[0];
        const rows = namespaces.filter((load, index) => index < BUSIEST_MAX || load === largest);
        const note = is_complete ? t.cluster.loadShown(rows.length, namespaces.length) : t.cluster.loadIncomplete;
        return (
          <Card title={t.cluster.load} actions={<small>{note}</small>}>
            <Table
              label={t.cluster.load}
              rows={rows}
              rowKey={(load) => load.namespace}
              columns={[
                [t.cluster.namespace, (load) => load.namespace, 3],
                [t.cluster.requestRate, (load) => formatNumber(load.requests_per_second)],
                [t.cluster.rejectionRate, (load) => formatNumber(load.rejections_per_second)],
                [t.cluster.deliveryRate, (load) => formatNumber(load.deliveries_per_second)],
                [t.cluster.failureRate, (load) => formatNumber(load.failures_per_second)],
                [t.cluster.backlog, (load) => formatNumber(load.tasks)],
                [t.cluster.stored, (load) => formatBytes(load.stored_bytes)],
              ]}
            />
          </Card>
        );
      }}
    </QueryView>
  );
}
