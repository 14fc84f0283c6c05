import { useMutation } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { refresh } from "../api/queries";
import type { Api } from "../api/types";
import { t } from "../texts";
import { openDialog } from "./Dialog";
import { FormDialog } from "./FormDialog";
import { showToast, type ActionResult } from "./Toasts";

interface Props {
  label: string;
  run: () => Promise<ActionResult>;
}

/** Runs an action without confirmation. Use it for harmless or reversible actions. */
export function ActionButton({ label, run }: Props) {
  const { mutate, isPending } = useMutation({
    mutationFn: run,
    onSuccess: showToast,
    onError: showToast,
    onSettled: refresh,
  });
  return (
    <button aria-busy={isPending} onClick={() => isPending || mutate()}>
      {label}
    </button>
  );
}

export function DialogButton({ label, dialog, primary }: { label: string; dialog: ReactNode; primary?: boolean }) {
  return (
    <button className={primary ? "primary" : undefined} aria-haspopup="dialog" onClick={() => openDialog(dialog)}>
      {label}
    </button>
  );
}

/** Runs an action after a confirmation dialog. Use it for irreversible actions. */
export function ConfirmButton({ label, run, question, danger }: Props & { question: string; danger?: boolean }) {
  return (
    <DialogButton
      label={label}
      dialog={
        <FormDialog title={label} submit={run} danger={danger}>
          <p>{question}</p>
        </FormDialog>
      }
    />
  );
}

/** Pauses or resumes, and offers the opposite action as the undo. */
export function PauseResumeButton({
  paused,
  send,
}: {
  paused: boolean;
  send: (verb: "pause" | "resume") => Promise<unknown>;
}) {
  async function run() {
    const response = (await send(paused ? "resume" : "pause")) as Partial<Api["PauseResult"]> | undefined;
    return {
      text: paused ? t.resumed : t.paused(response?.attempt_in_flight),
      undo: () => send(paused ? "pause" : "resume"),
    };
  }
  return <ActionButton label={paused ? t.resume : t.pause} run={run} />;
}
