import { useMutation } from "@tanstack/react-query";
import { type ReactNode, useEffect, useRef } from "react";
import { ApiError } from "../api/client";
import { refresh } from "../api/queries";
import { FormValues } from "../lib/formValues";
import { t } from "../texts";
import { closeDialog, Dialog } from "./Dialog";
import { ErrorNotice } from "./QueryView";
import { showToast, type ActionResult } from "./Toasts";

interface Props {
  title: string;
  /** Defaults to the title, with the exceptions in `SUBMIT_LABELS`. */
  submitLabel?: string;
  /** Displayed before the buttons, where it stays visible while the form scrolls. */
  footer?: ReactNode;
  submit: (values: FormValues) => Promise<ActionResult>;
  /** Called with the initial values, and after each change. */
  onChange?: (values: FormValues) => void;
  /** The control that holds the whole request body, if there is one. */
  bodyField?: string;
  danger?: boolean;
  disabled?: boolean;
  wide?: boolean;
  children: ReactNode;
}

// Users would mistake a plain "Cancel" for the button that closes the dialog.
const SUBMIT_LABELS = { [t.cancel]: t.confirmCancel, [t.edit]: t.save };

/** The control for `path`, or else for the closest field that contains it. */
function findControl(form: HTMLFormElement, path: string): HTMLElement | undefined {
  const control = form.elements.namedItem(path);
  if (control instanceof HTMLElement) return control;
  const end = Math.max(path.lastIndexOf("."), path.lastIndexOf("["));
  return end > 0 ? findControl(form, path.slice(0, end)) : undefined;
}

function markInvalid(control: HTMLElement | undefined) {
  control?.setAttribute("aria-invalid", "true");
  control?.closest("details")?.setAttribute("open", "");
  control?.focus();
}

/** A dialog that stays open, keeping the user's input, until the server accepts the request. */
export function FormDialog({
  title,
  submitLabel,
  footer,
  submit,
  onChange,
  bodyField,
  danger,
  disabled,
  wide,
  children,
}: Props) {
  const ref = useRef<HTMLFormElement>(null);
  const values = () => new FormValues(new FormData(ref.current!));
  useEffect(() => onChange?.(values()), []);
  const { mutate, error, isPending } = useMutation({
    mutationFn: submit,
    // An empty result means that `submit` has replaced or closed this dialog itself.
    onSuccess(result) {
      if (result && ref.current) closeDialog();
      showToast(result);
    },
    onError(error) {
      if (!ref.current) return showToast(error);
      const path = error instanceof ApiError && error.problem.field;
      if (path) markInvalid(findControl(ref.current, path) ?? findControl(ref.current, bodyField ?? ""));
    },
    onSettled: refresh,
  });
  return (
    <Dialog title={title} className={wide ? "wide" : undefined}>
      <form
        ref={ref}
        onChange={() => onChange?.(values())}
        onSubmit={(event) => {
          event.preventDefault();
          if (isPending) return;
          for (const control of ref.current!.elements) control.removeAttribute("aria-invalid");
          mutate(values());
        }}
      >
        {children}
        <footer>
          <ErrorNotice error={error} />
          {footer}
          <button type="button" onClick={closeDialog}>
            {t.close}
          </button>
          <button className={danger ? "danger" : "primary"} disabled={disabled} aria-busy={isPending}>
            {submitLabel ?? SUBMIT_LABELS[title] ?? title}
          </button>
        </footer>
      </form>
    </Dialog>
  );
}
