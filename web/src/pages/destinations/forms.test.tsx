import { screen } from "@testing-library/react";
import { expect, test } from "vitest";
import { clickButton, fillField, mockServer, renderWithSession } from "../../testing";
import { DestinationForm, RotateSecrets } from "./forms";

const SETTINGS = { url: "tcp://127.0.0.1:9", rate_limit: 5, rate_period: "1m", concurrency: 2, allowed_clients: ["*"] };
const CRM = { ...SETTINGS, name: "crm", header_names: ["authorization"], secret_count: 1, paused: false, updated: "" };

test("an edit keeps the credentials and can remove a limit", async () => {
  const requests = mockServer({ "PUT v1/destinations/crm": () => CRM });
  renderWithSession(<DestinationForm destination={CRM} />);
  fillField("Rate limit", "");
  await clickButton("Edit");
  await screen.findByText("Saved.");
  expect(requests[0]!.body).toEqual({ ...SETTINGS, rate_limit: undefined });
});

test("a broker's URL offers credentials, and untouched TLS settings are kept", async () => {
  const requests = mockServer({ "PUT v1/destinations/crm": () => CRM });
  renderWithSession(<DestinationForm destination={{ ...CRM, credential_names: ["tls.ca"] }} />);
  fillField("URL", "nats+tls://h/orders");
  fillField("Token", "t");
  await clickButton("Edit");
  await screen.findByText("Saved.");
  expect(requests[0]!.body).toEqual({ ...SETTINGS, url: "nats+tls://h/orders", credentials: { token: "t" } });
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
