import { screen, waitFor } from "@testing-library/react";
import { expect, test } from "vitest";
import { clickButton, fillField, mockServer, renderWithSession } from "../../testing";
import { DestinationForm, RotateSecrets } from "./forms";

const SETTINGS = { url: "tcp://127.0.0.1:9", rate_limit: 5, rate_period: "1m", concurrency: 2, allowed_clients: ["*"] };
const CRM = { ...SETTINGS, name: "crm", header_names: ["authorization"], secret_count: 1, paused: false, updated: "" };

test("an edit keeps the credentials and can remove a limit", async () => {
  const requests = mockServer({ "PUT v1/destinations/crm": () => CRM });
  renderWithSession(<DestinationForm destination={CRM} />);
  fillField("Rate limit", "");
  await clickButton("Save");
  await screen.findByText("Saved.");
  expect(requests[0]!.body).toEqual({ ...SETTINGS, rate_limit: undefined });
});

test("a broker's URL offers credentials, and untouched TLS settings are kept", async () => {
  const requests = mockServer({ "PUT v1/destinations/crm": () => CRM });
  renderWithSession(<DestinationForm destination={{ ...CRM, credential_names: ["tls.ca"] }} />);
  fillField("URL", "nats+tls://h/orders");
  fillField("Token", "t");
  await clickButton("Save");
  await screen.findByText("Saved.");
  expect(requests[0]!.body).toEqual({ ...SETTINGS, url: "nats+tls://h/orders", credentials: { token: "t" } });
});

const KAFKA = {
  ...CRM,
  url: "kafka+tls://h:9092/orders",
  mechanism: "scram-sha-512",
  credential_names: ["username", "password", "tls.ca", "tls.cert", "tls.key"],
};

test("a new password keeps the SASL mechanism", async () => {
  const requests = mockServer({ "PUT v1/destinations/crm": () => CRM });
  renderWithSession(<DestinationForm destination={KAFKA} />);
  fillField("User name", "u");
  fillField("Password", "p");
  await clickButton("Save");
  await screen.findByText("Saved.");
  expect(requests[0]!.body.credentials).toEqual({ username: "u", password: "p", mechanism: "scram-sha-512" });
});

test.each([
  ["CA certificates", "pem", "tls.cert and tls.key"],
  ["Password", "p", "username"],
  ["SASL mechanism", "plain", "username and password"],
])("a change of only “%s” does not remove other stored values", async (label, value, stored) => {
  const requests = mockServer({});
  renderWithSession(<DestinationForm destination={KAFKA} />);
  fillField(label, value);
  await clickButton("Save");
  await screen.findByText(`This change would remove the stored ${stored}.`, { exact: false });
  expect(requests).toEqual([]);
});

test("a test sends the unsaved values, and its result disappears with the next change", async () => {
  const requests = mockServer({ "POST v1/destinations/crm/test": () => ({ ok: false, message: "refused" }) });
  renderWithSession(<DestinationForm destination={CRM} />);
  fillField("URL", "tcp://127.0.0.1:8");
  await clickButton("Test");
  await screen.findByText("The test failed: refused");
  expect(requests.map(({ body }) => body)).toEqual([{ ...SETTINGS, url: "tcp://127.0.0.1:8" }]);
  fillField("URL", "tcp://127.0.0.1:7");
  await waitFor(() => expect(screen.queryByRole("alert")).toBeNull());
});

test("rotating secrets keeps the current settings", async () => {
  const requests = mockServer({ "GET v1/destinations/crm": () => CRM, "PUT v1/destinations/crm": () => CRM });
  renderWithSession(<RotateSecrets name="crm" />);
  await clickButton("Generate");
  fillField("Previous secret", "old");
  await clickButton("Rotate secrets");
  await screen.findByText("Deliveries are now signed with 2 secrets.");
  expect(requests[1]!.body).toEqual({ ...SETTINGS, secrets: [expect.stringMatching(/^whsec_.{32}$/), "old"] });
});
