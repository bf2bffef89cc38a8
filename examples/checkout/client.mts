// A customer of the shop in TypeScript. With web.py running and its shelf filled:
//
//     npm install openapi-fetch openapi-typescript typescript@5
//     npx openapi-typescript http://localhost:8000/openapi.json --default-non-nullable false -o api.d.ts
//     npx tsc --strict --module nodenext --target es2022 client.mts
//     node --input-type=module -e 'import { buy } from "./client.mjs"; console.log(await buy("http://localhost:8000", "o2"))'

import createClient from "openapi-fetch";
import type { paths } from "./api.js";

/** Repeat a request that takes effect only once, while its status says "not yet", "try again" or "unknown". */
async function persist<T extends { response: Response }>(request: () => Promise<T>, ...more: number[]): Promise<T> {
  for (let attempt = 1; ; attempt++) {
    const answer = await request();
    if (attempt === 100 || ![429, 503, 504, ...more].includes(answer.response.status)) return answer;
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}

/** Order lamps, pay for them, and return the id of the payment. */
export async function buy(baseUrl: string, id: string, lamps = 2): Promise<string> {
  const shop = createClient<paths>({ baseUrl, headers: { Authorization: "Bearer anna" } });
  const cart = { customer: "anna", items: { lamp: lamps } };
  const placed = await persist(() => shop.POST("/Order/{key}/place", { params: { path: { key: id } }, body: { cart } }));
  if (placed.error) throw new Error(JSON.stringify(placed.error));

  // The provider knows the order once the run has charged it.
  const pay = async () => ({ response: await fetch(`${baseUrl}/provider/orders/${id}/pay`, { method: "POST" }) });
  await persist(pay, 404, 500);

  const params = { path: { id }, query: { wait: 30 } };
  const { data, error } = await persist(() => shop.GET("/Checkout/{id}/result", { params }), 202);
  if (typeof data !== "string") throw new Error(JSON.stringify(error ?? data));
  return data;
}
