export const isFinished = ({ state }: { state?: string }) =>
  state === "succeeded" || state === "failed" || state === "cancelled";

export const isUnstarted = ({ state }: { state: string }) => state === "scheduled" || state === "queued";
