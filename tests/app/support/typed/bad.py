"""Each call is wrong in one way, which a type checker reports on its line."""

from good import Billing, Cart, Item, Shelf, app

import quorate.app as q


async def main() -> None:
    Cart.at(7)  # wrong: the key is a str
    await Cart.at("a").add("text")  # wrong: the argument is an Item
    await Cart.at("a").subtract(Item("x"))  # wrong: there is no such method
    text: str = await Cart.at("a").add(Item("x"))  # wrong: the result is an int
    print(text)
    Billing.at("key")  # wrong: a singleton has no key
    await Cart.at("a").once(Item("x"), 3)  # wrong: one argument too many
    await Cart.at("a").blocking(3)  # wrong: also plain functions keep their types
    await Cart.at("a").add(Item("x"), times=2)


async def search() -> None:
    q.Index(Item, lambda item: item.name)  # wrong: an Item has no name
    q.Index(Item, lambda item: [item.sku])  # wrong: a list is not a term
    Shelf.by_sku.find(Item("x"))  # wrong: a part is a scalar
    async for key, item in Shelf.by_sku.find():
        key.upper()  # wrong: the key is an int
        print(item.name)  # wrong: the value is an Item
    async for key in app.keys(Shelf):
        key.upper()  # wrong: the key is an int
