import { useMutation } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { refresh } from "../api/queries";
import type { Api } from "../api/types";
import { t } from "../texts";
import { openDialog } from "./Dialog";
import { FormDialog } from "./FormDialog";
import { announce, type Done } from "./Toasts";

interface Props {
  label: string;
  run: () => Promise<Done>;
}

/** A button that acts at once: for what is harmless or can be undone. */
export function Act({ label, run }: Props) {
  const { mutate, isPending } = useMutation({
    mutationFn: run,
    onSuccess: announce,
    onError: announce,
    onSettled: refresh,
  });
  return (
    <button aria-busy={isPending} onClick={() => isPending || mutate()}>
      {label}
    </button>
  );
}

export function Open({ label, dialog, primary }: { label: string; dialog: ReactNode; primary?: boolean }) {
  return (
    <button className={primary ? "primary" : undefined} aria-haspopup="dialog" onClick={() => openDialog(dialog)}>
      {label}
    </button>
  );
}

/** A button that asks first: for what cannot be undone. */
export function Confirm({ label, run, question, danger }: Props & { question: string; danger?: boolean }) {
  return (
    <Open
      label={label}
      dialog={
        <FormDialog title={label} submit={run} danger={danger}>
          <p>{question}</p>
        </FormDialog>
      }
    />
  );
}

/** Pause or resume. Each is the other's undo. */
export function PauseOrResume({
  paused,
  send,
}: {
  paused: boolean;
  send: (verb: "pause" | "resume") => Promise<unknown>;
}) {
  async function run() {
    const answer = (await send(paused ? "resume" : "pause")) as Partial<Api["Paused"]> | undefined;
    return { text: paused ? t.resumed : t.paused(answer?.attempt_out), undo: () => send(paused ? "pause" : "resume") };
  }
  return <Act label={paused ? t.resume : t.pause} run={run} />;
}
