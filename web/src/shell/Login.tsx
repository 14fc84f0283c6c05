import { useMutation } from "@tanstack/react-query";
import { useState } from "react";
import { call } from "../api/client";
import { cache, useApi } from "../api/queries";
import { queryString } from "../lib/route";
import { Values } from "../lib/values";
import { t } from "../texts";
import { closeDialog } from "../ui/Dialog";
import { Failure } from "../ui/Loaded";
import { Page } from "../ui/Page";
import { Field } from "../ui/fields";
import { Brand } from "./Brand";

async function logIn(values: Values) {
  const key = values.text("key");
  await call(
    "post /v1/session",
    {},
    key ? { key } : { client: values.text("client"), password: values.raw("password") },
  );
  history.replaceState(null, "", location.pathname + location.hash);
  // Nothing of the session before is for this one's eyes.
  closeDialog();
  await cache.resetQueries();
}

export function Login({ ended }: { ended: boolean }) {
  const [byKey, setByKey] = useState(false);
  const ways = useApi("get /v1/login", {}, { every: false });
  const { mutate, error, isPending } = useMutation({ mutationFn: logIn });
  const cause = new URLSearchParams(location.search).get("login_error") ?? "";
  const notice = Object.hasOwn(t.loginErrors, cause) ? t.loginErrors[cause] : ended && t.shell.sessionEnded;
  return (
    <main className="login">
      <Brand />
      <form
        className="card"
        onSubmit={(event) => {
          event.preventDefault();
          mutate(new Values(new FormData(event.currentTarget)));
        }}
      >
        <Page
          title={t.shell.logIn}
          actions={
            <button type="button" aria-pressed={byKey} onClick={() => setByKey(!byKey)}>
              {t.apiKey}
            </button>
          }
        >
          {notice && !error && (
            <p role="alert" className="notice warn">
              {notice}
            </p>
          )}
          {byKey ? (
            <Field key="key" label={t.apiKey} name="key" type="password" required autoFocus />
          ) : (
            <>
              <Field label={t.client} name="client" autoComplete="username" autoCapitalize="none" required autoFocus />
              <Field label={t.password} name="password" type="password" autoComplete="current-password" required />
            </>
          )}
          <Failure error={error} />
          <button className="primary" aria-busy={isPending}>
            {t.shell.logIn}
          </button>
          {ways.data?.oidc && (
            <a className="button" href={`v1/login/oidc${queryString({ to: location.hash.slice(1) })}`}>
              {t.shell.singleSignOn}
            </a>
          )}
        </Page>
      </form>
    </main>
  );
}
