import { type ComponentProps, type ReactNode, useId } from "react";
import { viewerZone } from "../lib/clock";
import { inWords } from "../lib/format";
import { wallTime } from "../lib/time";
import { t } from "../texts";

interface Common {
  label: string;
  name: string;
  hint?: string;
  initial?: string | number | null;
}

function Labelled({
  label,
  hint,
  children,
}: Pick<Common, "label" | "hint"> & { children: (ids: object) => ReactNode }) {
  const id = useId();
  return (
    <div className="field">
      <label htmlFor={id}>{label}</label>
      {children({ id, "aria-describedby": hint && `${id}-hint` })}
      {hint && <small id={`${id}-hint`}>{hint}</small>}
    </div>
  );
}

export function Field({ label, hint, initial, ...rest }: Common & ComponentProps<"input">) {
  return (
    <Labelled label={label} hint={hint}>
      {(ids) => <input autoComplete="off" spellCheck={false} defaultValue={initial ?? ""} {...ids} {...rest} />}
    </Labelled>
  );
}

export function NumberField(props: Common) {
  return <Field type="number" min={0} {...props} />;
}

/** A date and time in the viewer's zone. */
export function TimeField({ initial, ...rest }: Common & { required?: boolean }) {
  const zone = viewerZone.use();
  return (
    <Field
      key={zone}
      type="datetime-local"
      step={1}
      max="9999-01-01T00:00"
      title={zone}
      initial={initial && wallTime(initial, zone).replace(" ", "T")}
      {...rest}
    />
  );
}

export function TextArea({ label, hint, initial, ...rest }: Common & ComponentProps<"textarea">) {
  return (
    <Labelled label={label} hint={hint}>
      {(ids) => <textarea rows={4} spellCheck={false} defaultValue={initial ?? ""} {...ids} {...rest} />}
    </Labelled>
  );
}

/** A choice among names of the API; the empty one is "any". */
export function Select({ label, hint, initial, name, options }: Common & { options: readonly string[] }) {
  return (
    <Labelled label={label} hint={hint}>
      {(ids) => (
        <select name={name} defaultValue={initial ?? undefined} {...ids}>
          {options.map((option) => (
            <option key={option} value={option}>
              {inWords(option) || t.any}
            </option>
          ))}
        </select>
      )}
    </Labelled>
  );
}

export function Check({ label, name }: Common) {
  return (
    <label className="check">
      <input type="checkbox" name={name} />
      {label}
    </label>
  );
}
