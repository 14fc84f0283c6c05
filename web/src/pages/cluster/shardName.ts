/** The name of a shard in paths, logs and boomtool. The system shard has no number. */
export const shardName = ({ shard }: { shard?: number | null }) => String(shard ?? "system");
