import { type ComponentProps, type ReactNode, useId } from "react";
import { viewerZone } from "../lib/clock";
import { humanize } from "../lib/format";
import { wallTime } from "../lib/time";
import { t } from "../texts";

interface FieldProps {
  label: string;
  name: string;
  hint?: string;
  initial?: string | number | null;
}

function Labelled({
  label,
  hint,
  children,
}: Pick<FieldProps, "label" | "hint"> & { children: (ids: object) => ReactNode }) {
  const id = useId();
  return (
    <div className="field">
      <label htmlFor={id}>{label}</label>
      {children({ id, "aria-describedby": hint && `${id}-hint` })}
      {hint && <small id={`${id}-hint`}>{hint}</small>}
    </div>
  );
}

export function Field({ label, hint, initial, ...rest }: FieldProps & ComponentProps<"input">) {
  return (
    <Labelled label={label} hint={hint}>
      {(ids) => <input autoComplete="off" spellCheck={false} defaultValue={initial ?? ""} {...ids} {...rest} />}
    </Labelled>
  );
}

export function NumberField(props: FieldProps & { required?: boolean }) {
  return <Field type="number" min={0} {...props} />;
}

/** A date and time input in the viewer's time zone. */
export function TimeField({ initial, ...rest }: FieldProps & { required?: boolean }) {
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

export function TextArea({ label, hint, initial, ...rest }: FieldProps & ComponentProps<"textarea">) {
  return (
    <Labelled label={label} hint={hint}>
      {(ids) => <textarea rows={4} spellCheck={false} defaultValue={initial ?? ""} {...ids} {...rest} />}
    </Labelled>
  );
}

/** A select whose options are API identifiers. The empty option is labeled `emptyLabel`. */
export function Select({
  label,
  hint,
  initial,
  name,
  options,
  emptyLabel = t.any,
}: FieldProps & { options: readonly string[]; emptyLabel?: string }) {
  return (
    <Labelled label={label} hint={hint}>
      {(ids) => (
        <select name={name} defaultValue={initial ?? undefined} {...ids}>
          {options.map((option) => (
            <option key={option} value={option}>
              {humanize(option) || emptyLabel}
            </option>
          ))}
        </select>
      )}
    </Labelled>
  );
}

export function Checkbox({ label, name }: FieldProps) {
  return (
    <label className="check">
      <input type="checkbox" name={name} />
      {label}
    </label>
  );
}
