// An event can arrive more than once. If the handler throws, the event is retried.
export async function handler(event) {
  const order = JSON.parse(Buffer.from(event.body, event.isBase64Encoded ? "base64" : "utf8"));
  console.log(`shipped order ${order.id}`);
}
