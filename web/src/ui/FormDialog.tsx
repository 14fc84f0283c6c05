import { useMutation } from "@tanstack/react-query";
import { type ReactNode, useRef } from "react";
import { ApiError } from "../api/client";
import { refresh } from "../api/queries";
import { Values } from "../lib/values";
import { t } from "../texts";
import { closeDialog, Dialog } from "./Dialog";
import { Failure } from "./Loaded";
import { announce, type Done } from "./Toasts";

interface Props {
  /** Also the name of the button that submits. */
  title: string;
  submit: (values: Values) => Promise<Done>;
  onChange?: (values: Values) => void;
  danger?: boolean;
  disabled?: boolean;
  wide?: boolean;
  children: ReactNode;
}

/** A form that stays open, with all that was entered, until the node has accepted it. */
export function FormDialog({ title, submit, onChange, danger, disabled, wide, children }: Props) {
  const ref = useRef<HTMLFormElement>(null);
  const values = () => new Values(new FormData(ref.current!));
  const { mutate, error, isPending } = useMutation({
    mutationFn: submit,
    // Without an outcome, `submit` has opened another dialog.
    onSuccess(done) {
      if (done && ref.current) closeDialog();
      announce(done);
    },
    onError(error) {
      if (!ref.current) return announce(error);
      const field = error instanceof ApiError && ref.current.elements.namedItem(error.problem.field ?? "");
      if (field instanceof HTMLElement) field.focus();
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
          if (!isPending) mutate(values());
        }}
      >
        {children}
        <footer>
          <Failure error={error} />
          <button type="button" onClick={closeDialog}>
            {t.close}
          </button>
          <button className={danger ? "danger" : "primary"} disabled={disabled} aria-busy={isPending}>
            {/* A plain "Cancel" would be taken for the way out of the dialog. */}
            {title === t.cancel ? t.yesCancelIt : title}
          </button>
        </footer>
      </form>
    </Dialog>
  );
}
