import { useMutation } from "@tanstack/react-query";
import { useState } from "react";
import { assertNameUnused } from "../../api/assertNameUnused";
import { call } from "../../api/client";
import type { Api } from "../../api/types";
import { splitList } from "../../lib/format";
import { FormValues } from "../../lib/formValues";
import { t } from "../../texts";
import { FormDialog } from "../../ui/FormDialog";
import { ErrorNotice } from "../../ui/QueryView";
import { headersChanged, HeadersField, MethodField } from "../../ui/callback";
import { Checkbox, Field, NumberField, Select, TextArea } from "../../ui/fields";

export const isBroker = (url: string) => /^((nats|kafka)(\+tls)?|amqps?):\/\//.test(url);

const MECHANISMS = ["plain", "scram-sha-256", "scram-sha-512", "oauthbearer"];
const BROKER_FIELDS = { credentials: ["username", "password", "token", "nkey"], tls: ["ca", "cert", "key"] };

/**
 * Returns `undefined` to keep what is stored. The server replaces a section as a whole, so a change
 * must enter each stored value again, unless removal is checked.
 */
function brokerSection(values: FormValues, section: "credentials" | "tls", destination?: Api["Destination"]) {
  const filled = BROKER_FIELDS[section].filter((name) => values.text(`${section}.${name}`));
  const mechanism = values.text(`${section}.mechanism`);
  if (!values.checked(`${section}.remove`)) {
    const mechanismChanged = mechanism && destination?.mechanism && mechanism !== destination.mechanism;
    if (filled.length === 0 && !mechanismChanged) return undefined;
    const missing = BROKER_FIELDS[section]
      .filter((name) => !filled.includes(name))
      .map((name) => (section === "tls" ? `tls.${name}` : name))
      .filter((name) => destination?.credential_names?.includes(name));
    if (missing.length > 0) throw new Error(t.destinations.broker.enterAgain(missing));
  }
  if (mechanism && filled.includes("password")) filled.push("mechanism");
  return Object.fromEntries(filled.map((name) => [name, values.raw(`${section}.${name}`)]));
}

/** PUT keeps omitted credentials and resets other omitted settings, so the type requires all. */
function readDestination(values: FormValues, destination?: Api["Destination"]) {
  const secret = values.text("secrets");
  return {
    url: values.raw("url").trim(),
    method: values.text("method"),
    timeout: values.text("timeout"),
    secrets: secret ? [secret] : undefined,
    headers: headersChanged(values, "headers", destination?.header_names) ? values.headers("headers") : undefined,
    credentials: brokerSection(values, "credentials", destination),
    tls: brokerSection(values, "tls", destination),
    rate_limit: values.number("rate_limit"),
    rate_period: values.text("rate_period"),
    concurrency: values.number("concurrency"),
    allowed_clients: splitList(values.raw("allowed_clients")),
  } satisfies Record<keyof Api["NewDestination"], unknown>;
}

/** Tests the stored destination, or else `unsaved`. Throws if the test fails. */
export async function testDestination(name: string, unsaved?: Api["NewDestination"]) {
  const { ok, message, elapsed } = await call("post /v1/destinations/{name}/test", { name }, unsaved);
  if (!ok) throw new Error(t.destinations.testFailed(message));
  return t.destinations.testPassed(String(elapsed), message);
}

function BrokerFields({ url, destination }: { url: string; destination?: Api["Destination"] }) {
  const stored = destination?.credential_names ?? [];
  const texts = t.destinations.broker;
  const hasStoredTls = stored.some((name) => name.startsWith("tls."));
  const hasStoredCredentials = stored.some((name) => !name.startsWith("tls."));
  return (
    <>
      {stored.length > 0 && <p>{texts.storedHint(stored)}</p>}
      <div className="fields">
        <Field label={texts.username} name="credentials.username" />
        <Field label={texts.password} name="credentials.password" type="password" autoComplete="new-password" />
        {url.startsWith("kafka") && (
          <Select
            label={texts.mechanism}
            name="credentials.mechanism"
            options={MECHANISMS}
            initial={destination?.mechanism}
          />
        )}
      </div>
      {!url.startsWith("amqp") && <Field label={texts.token} name="credentials.token" />}
      {url.startsWith("nats") && <TextArea label={texts.nkey} name="credentials.nkey" rows={2} />}
      {hasStoredCredentials && <Checkbox label={texts.removeCredentials} name="credentials.remove" />}
      {/^(\w+\+tls|amqps):/.test(url) && (
        <>
          <TextArea label={texts.ca} name="tls.ca" rows={2} hint={texts.caHint} />
          <TextArea label={texts.cert} name="tls.cert" rows={2} />
          <TextArea label={texts.key} name="tls.key" rows={2} />
        </>
      )}
      {hasStoredTls && <Checkbox label={texts.removeTls} name="tls.remove" />}
    </>
  );
}

export function DestinationForm({ destination }: { destination?: Api["Destination"] }) {
  const [url, setUrl] = useState(destination?.url ?? "");
  async function submit(values: FormValues) {
    const name = values.raw("name").trim();
    if (!destination) await assertNameUnused(name, call("get /v1/destinations/{name}", { name }));
    await call("put /v1/destinations/{name}", { name }, readDestination(values, destination));
    return t.saved;
  }
  const test = useMutation({
    mutationFn: async (values: FormValues) =>
      testDestination(values.raw("name").trim(), readDestination(values, destination)),
  });
  const footer = (
    <>
      <ErrorNotice error={test.error} />
      {test.data && (
        <p role="status" className="notice good">
          {test.data}
        </p>
      )}
      <button
        type="button"
        className="aside"
        aria-busy={test.isPending}
        onClick={({ currentTarget: { form } }) =>
          form!.reportValidity() && test.mutate(new FormValues(new FormData(form!)))
        }
      >
        {t.destinations.test}
      </button>
    </>
  );
  return (
    <FormDialog
      title={destination ? t.edit : t.createDestination}
      submit={submit}
      footer={footer}
      onChange={test.reset}
    >
      <div className="fields">
        <Field label={t.name} name="name" initial={destination?.name} readOnly={Boolean(destination)} required />
        {!isBroker(url) && <MethodField name="method" initial={destination?.method} />}
      </div>
      <Field
        label={t.destinations.url}
        name="url"
        initial={destination?.url}
        hint={destination ? t.destinations.urlHint : t.destinations.newUrlHint}
        onChange={(event) => setUrl(event.target.value.trim())}
        required
      />
      {(isBroker(url) || destination?.credential_names) && <BrokerFields url={url} destination={destination} />}
      <HeadersField name="headers" stored={destination?.header_names} />
      {!isBroker(url) && (
        <Field
          label={t.signingSecret}
          name="secrets"
          hint={destination?.secret_count ? t.destinations.keepSecretsHint : undefined}
        />
      )}
      <div className="fields">
        <NumberField
          label={t.rateLimit}
          name="rate_limit"
          initial={destination?.rate_limit || ""}
          hint={t.noLimitHint}
        />
        <Field label={t.ratePeriod} name="rate_period" initial={destination?.rate_period ?? "1s"} />
        <NumberField
          label={t.destinations.concurrency}
          name="concurrency"
          initial={destination?.concurrency || ""}
          hint={t.destinations.concurrencyHint}
        />
        <Field label={t.destinations.timeout} name="timeout" initial={destination?.timeout} hint={t.durationHint} />
      </div>
      <Field
        label={t.destinations.allowedClients}
        name="allowed_clients"
        initial={destination?.allowed_clients.join(", ")}
        hint={t.destinations.allowedClientsHint}
      />
    </FormDialog>
  );
}

const randomSecret = () => `whsec_${btoa(String.fromCharCode(...crypto.getRandomValues(new Uint8Array(24))))}`;

export function RotateSecrets({ name }: { name: string }) {
  const [generated, setGenerated] = useState("");
  async function submit(values: FormValues) {
    // PUT resets omitted settings, so send the current ones.
    const { url, method, timeout, rate_limit, rate_period, concurrency, allowed_clients } = await call(
      "get /v1/destinations/{name}",
      { name },
    );
    const secrets = ["new", "previous"].flatMap((field) => values.text(field) ?? []);
    await call(
      "put /v1/destinations/{name}",
      { name },
      { url, method, timeout, rate_limit, rate_period, concurrency, allowed_clients, secrets },
    );
    return t.destinations.signedWith(secrets.length);
  }
  return (
    <FormDialog title={t.destinations.rotateSecrets} submit={submit}>
      <p>{t.destinations.rotateHint(name)}</p>
      <Field
        label={t.destinations.newSecret}
        name="new"
        key={generated}
        initial={generated}
        autoFocus={Boolean(generated)}
        required
        hint={t.destinations.newSecretHint}
        onFocus={(event) => event.target.select()}
      />
      <div>
        <button type="button" onClick={() => setGenerated(randomSecret())}>
          {t.destinations.generate}
        </button>
      </div>
      <Field label={t.destinations.previousSecret} name="previous" hint={t.destinations.previousSecretHint} />
    </FormDialog>
  );
}
