import type { Api } from "../../api/types";
import { Target } from "../../ui/callback";

/** A failed job has no template. Its queue is the callback, `queue://NAME`. */
export function DeadLetterTarget({ deadLetter }: { deadLetter: Api["DeadLetter"] }) {
  const { callback, job, handler, job_template } = deadLetter;
  const queue = callback?.url?.replace("queue://", "");
  return <Target of={{ callback, job: job ? { queue, handler } : job_template }} />;
}
