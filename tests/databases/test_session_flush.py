"""The flush before an outbox's `publish` writes all that it can, and the commit stores the same rows as without it."""

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

from corgi.contrib.sqlalchemy.connections import flushed_connection


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customers"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    invoices: Mapped[list[Invoice]] = relationship(back_populates="customer")
    tags: Mapped[list[Tag]] = relationship(secondary="customer_tags", backref="customers")


class Invoice(Base):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)
    total: Mapped[int]
    customer_id: Mapped[int] = mapped_column(sa.ForeignKey("customers.id"))
    customer: Mapped[Customer] = relationship(back_populates="invoices")
    lines: Mapped[list[Line]] = relationship()


class Line(Base):
    __tablename__ = "lines"
    id: Mapped[int] = mapped_column(primary_key=True)
    item: Mapped[str]
    invoice_id: Mapped[int] = mapped_column(sa.ForeignKey("invoices.id"))


class Tag(Base):
    __tablename__ = "tags"
    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]


class Document(Base):
    __tablename__ = "documents"
    id: Mapped[int] = mapped_column(primary_key=True)
    kind: Mapped[str]
    version: Mapped[int] = mapped_column()
    status: Mapped[str] = mapped_column(default="new")
    owner: Mapped[str] = mapped_column(server_default="nobody")
    note: Mapped[str | None]
    content: Mapped[object] = mapped_column(sa.JSON)
    __mapper_args__ = {"polymorphic_on": "kind", "version_id_col": version}  # noqa: RUF012 - SQLAlchemy's form


class Letter(Document):
    __tablename__ = "letters"
    letter_id: Mapped[int] = mapped_column(sa.ForeignKey("documents.id"), primary_key=True)
    __mapper_args__ = {"polymorphic_identity": "letter"}  # noqa: RUF012 - SQLAlchemy's form


sa.Table(
    "customer_tags",
    Base.metadata,
    sa.Column("customer_id", sa.ForeignKey("customers.id")),
    sa.Column("tag_id", sa.ForeignKey("tags.id")),
)


@pytest.fixture
def session():
    """A session on a database with the customer 1 and its invoice 1."""
    engine = sa.create_engine("sqlite://")
    sa.event.listen(engine, "connect", lambda driver, _: driver.execute("PRAGMA foreign_keys = ON"))
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add(Invoice(total=1, customer=Customer(name="ada")))
        session.commit()
        yield session
    engine.dispose()


def rows(session, query):
    """Read without a flush."""
    return [tuple(row) for row in session.connection().exec_driver_sql(query)]


def test_columns_that_the_flush_fills_are_not_missing(session):
    invoice = Invoice(total=2, customer=Customer(name="bob"), lines=[Line(item="tea")])
    session.add_all([invoice, Letter(content=None), unfinished := Tag()])
    flushed_connection(session)
    assert list(session.new) == [unfinished]


def test_dependants_wait_with_their_object(session):
    customer = Customer(id=2)
    invoice = Invoice(total=2, customer=customer, lines=[Line(item="tea")])
    session.add_all([invoice, Invoice(total=3, customer_id=2), Invoice(total=4, customer_id=1)])
    flushed_connection(session)
    assert rows(session, "SELECT total FROM invoices") == [(1,), (4,)]
    customer.name = "bob"
    session.commit()
    assert rows(session, "SELECT total, customer_id FROM invoices") == [(1, 1), (4, 1), (2, 2), (3, 2)]
    assert rows(session, "SELECT invoice_id FROM lines") == [(invoice.id,)]


def test_reference_by_value_waits_in_a_default_schema(session):
    class InSchema(DeclarativeBase):
        metadata = sa.MetaData(schema="main")

    class Buyer(InSchema):
        __table__ = Customer.__table__.to_metadata(InSchema.metadata)

    class Bill(InSchema):
        __tablename__ = "invoices"
        id: Mapped[int] = mapped_column(primary_key=True)
        total: Mapped[int]
        customer_id: Mapped[int] = mapped_column(sa.ForeignKey("customers.id"))

    session.add_all([Buyer(id=2), Bill(total=2, customer_id=2)])
    flushed_connection(session)
    assert len(session.new) == 2


def test_deletion_waits_for_an_unfinished_object_that_takes_over_its_row(session):
    """One flush turns both into an UPDATE. A DELETE would also remove the rows that refer to it, or fail."""
    session.add(Tag(id=1, text="old"))
    session.commit()
    session.delete(session.get(Tag, 1))
    session.add(tag := Tag(id=1))
    flushed_connection(session)
    assert rows(session, "SELECT * FROM tags") == [(1, "old")]
    tag.text = "new"
    session.commit()
    assert rows(session, "SELECT * FROM tags") == [(1, "new")]


@pytest.mark.parametrize("is_loaded", [False, True])
def test_parent_of_an_unfinished_object_is_written(session, is_loaded):
    customer = session.get(Customer, 1)
    if is_loaded:
        assert customer.invoices
    customer.name = "eve"
    session.add(invoice := Invoice(customer=customer))
    flushed_connection(session)
    assert rows(session, "SELECT name FROM customers") == [("eve",)]
    invoice.total = 2
    session.commit()
    assert rows(session, "SELECT total, customer_id FROM invoices") == [(1, 1), (2, 1)]


def test_links_that_only_the_owner_knows_are_kept(session):
    customer, invoice = session.get(Customer, 1), session.get(Invoice, 1)
    with session.no_autoflush:
        customer.tags.append(tag := Tag())
        invoice.lines += [line := Line(), Line(item="tea")]
    flushed_connection(session)
    tag.text, line.item = "new", "milk"
    session.commit()
    assert rows(session, "SELECT * FROM customer_tags") == [(1, 1)]
    assert rows(session, "SELECT item, invoice_id FROM lines") == [("milk", 1), ("tea", 1)]


def test_link_to_a_collection_that_is_not_loaded_is_kept(session):
    session.add(tag := Tag(customers=[session.get(Customer, 1)]))
    flushed_connection(session)
    tag.text = "new"
    session.commit()
    assert rows(session, "SELECT * FROM customer_tags") == [(1, 1)]


def test_deletion_waits_for_a_row_that_moves_to_an_unfinished_object(session):
    invoice, old = session.get(Invoice, 1), session.get(Customer, 1)
    assert old.invoices
    invoice.customer = new = Customer()
    session.delete(old)
    flushed_connection(session)
    new.name = "bob"
    session.commit()
    assert rows(session, "SELECT id, name FROM customers") == [(2, "bob")]
    assert rows(session, "SELECT customer_id FROM invoices") == [(2,)]


def test_held_objects_keep_their_order(session):
    session.add_all([Tag(text="a"), Tag(text="b"), held := Tag()])
    flushed_connection(session)
    held.text = "c"
    session.add(Tag(text="d"))
    session.commit()
    assert rows(session, "SELECT text FROM tags ORDER BY id") == [("a",), ("b",), ("c",), ("d",)]


def test_insert_handler_may_fill_a_column(session):
    def fill(*_):
        tag.text = "filled"

    session.add(tag := Tag())
    sa.event.listen(Tag, "before_insert", fill)
    try:
        flushed_connection(session)
    finally:
        sa.event.remove(Tag, "before_insert", fill)
    assert rows(session, "SELECT text FROM tags") == [("filled",)]


def test_flush_handler_sees_each_new_object_once(session):
    seen = []
    sa.event.listen(session, "before_flush", lambda *_: seen.extend(session.new))
    session.add_all([tag := Tag(), customer := Customer(name="bob")])
    flushed_connection(session)
    assert rows(session, "SELECT name FROM customers") == [("ada",), ("bob",)]
    tag.text = "new"
    session.commit()
    assert seen == [customer, tag]


def test_flush_handler_fills_a_waiting_object_in_the_next_flush(session):
    def fill(*_):
        for tag in [one for one in session.new if isinstance(one, Tag)]:
            tag.text = "filled"

    sa.event.listen(session, "before_flush", fill)
    session.add_all([Tag(), Customer(name="bob")])
    flushed_connection(session)
    session.commit()
    assert rows(session, "SELECT text FROM tags") == [("filled",)]


def test_dependant_that_a_flush_handler_adds_waits_too(session):
    session.add_all([customer := Customer(id=2), Tag(text="new")])
    sa.event.listen(session, "before_flush", lambda *_: session.add(Invoice(total=2, customer_id=2)), once=True)
    flushed_connection(session)
    assert rows(session, "SELECT total FROM invoices") == [(1,)]
    customer.name = "bob"
    session.commit()
    assert rows(session, "SELECT total, customer_id FROM invoices") == [(1, 1), (2, 2)]


def test_failed_flush_rolls_back_the_held_objects_too(session):
    session.add_all([held := Tag(), Invoice(total=2, customer_id=99)])
    with pytest.raises(sa.exc.IntegrityError, match="FOREIGN KEY"):
        flushed_connection(session)
    session.rollback()
    assert sa.inspect(held).transient
    session.commit()
