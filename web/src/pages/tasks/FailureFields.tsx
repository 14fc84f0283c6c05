import type { Api } from "../../api/types";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { Field, NumberField } from "../../ui/fields";

type Policy = Pick<Api["Task"], "retry" | "dead_letters">;

/** Form fields for what happens when a task's attempt fails. */
export function FailureFields({
  of,
  attemptsRequired,
  copies = true,
}: {
  of?: Policy;
  attemptsRequired?: boolean;
  copies?: boolean;
}) {
  return (
    <div className="fields">
      <NumberField label={t.attempts} name="retry.attempts" initial={of?.retry?.attempts} required={attemptsRequired} />
      {copies && (
        <Field
          label={t.tasks.deadLetterCopies}
          name="dead_letters"
          initial={of?.dead_letters}
          hint={t.tasks.deadLetterCopiesHint}
        />
      )}
    </div>
  );
}

/** Reads `FailureFields`, preserving the other retry settings of `original`. */
export function readFailureFields(values: FormValues, original?: Policy) {
  const attempts = values.number("retry.attempts");
  return {
    retry: attempts === undefined ? undefined : { ...original?.retry, attempts },
    dead_letters: values.text("dead_letters"),
  };
}
