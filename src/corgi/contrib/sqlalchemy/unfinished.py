"""The objects of an ORM session that cannot be written yet: new ones that lack a required column, and their dependants.

An application may publish between adding an object and completing it, so the outbox's flush leaves these out.

Invariant: a flush without them loses no change. It forgets the history of each relationship that it writes, so an
object also waits if only its own relationship records a link to one that waits.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import MANYTOONE, ONETOMANY, InstanceState, Mapper, PassiveFlag, RelationshipProperty, Session
from sqlalchemy.orm.attributes import History, instance_state

State = InstanceState[Any]
Columns = set[sa.ColumnElement[Any]]


def unfinished(session: Session) -> set[State]:
    """Return the new objects whose INSERT would have NULL in a column that forbids it."""
    missing = {state: columns for state in map(instance_state, session.new) if (columns := _unset_columns(state))}
    if not missing:
        return set()
    for state in _changed(session):
        for relationship in state.mapper.relationships:
            for child, columns in _keys_given(state, relationship):
                missing.get(child, set()).difference_update(columns)
    return {state for state, columns in missing.items() if columns}


def held_back(session: Session, waiting: set[State]) -> set[State]:
    """Return the unfinished and the ``waiting`` objects, and all that must not be written without them."""
    held = unfinished(session) | waiting
    changed = _changed(session)
    dependants = _dependants(changed)
    unvisited = list(held)
    while unvisited:
        found = dependants[unvisited.pop()] - held
        held |= found
        unvisited += found
    deleted = set(map(instance_state, session.deleted))
    if deleted and _needs_deleted_row(held, deleted):
        return {*changed, *deleted}
    return held


def _needs_deleted_row(held: set[State], deleted: set[State]) -> bool:
    """Return whether a stored object may still refer to a deleted one, or a new one takes over its row."""
    keys = {state.key for state in deleted}
    return any(state.persistent or state.mapper.identity_key_from_instance(state.obj()) in keys for state in held)


def _changed(session: Session) -> list[State]:
    return [instance_state(one) for one in (*session.new, *session.dirty)]


def _unset_columns(state: State) -> Columns:
    """Return the required columns that have no value, and that only a relationship could still fill."""
    mapper = state.mapper
    if mapper.dispatch.before_insert:  # it may fill any column, and must run only once
        return set()
    unset: Columns = set()
    for attribute in mapper.column_attrs:
        if state.dict.get(attribute.key) is not None:
            continue
        columns = [one for one in attribute.columns if isinstance(one, sa.Column) and one.table in mapper.tables]
        stores_none = attribute.key in state.dict and any(column.type.should_evaluate_none for column in columns)
        if not (stores_none or any(_is_generated(column, mapper) for column in columns)):
            unset.update(column for column in columns if not column.nullable)
    return unset


def _is_generated(column: sa.Column[Any], mapper: Mapper[Any]) -> bool:
    if column.default is not None or column.server_default is not None or column.system:
        return True
    if column is column.table.autoincrement_column or column is mapper.version_id_col:
        return True
    other_tables = [table for table in mapper.tables if table is not column.table]  # of joined inheritance
    return column.primary_key and any(key.column.table in other_tables for key in column.foreign_keys)


def _keys_given(state: State, relationship: RelationshipProperty[Any]) -> Iterator[tuple[State, Columns]]:
    """Yield each object whose foreign key the flush fills from this relationship, with that key's columns."""
    if relationship.viewonly:
        return
    for other in _states(_history(state, relationship.key).added):
        if relationship.direction is MANYTOONE:
            yield state, set(relationship.local_columns)
        elif relationship.direction is ONETOMANY:
            yield other, set(relationship.remote_side)


def _dependants(changed: Sequence[State]) -> defaultdict[State, set[State]]:
    """Return for each object those that must wait if it does."""
    dependants: defaultdict[State, set[State]] = defaultdict(set)
    for state in changed:
        for relationship, other in _changed_links(state):
            is_parent = relationship.direction is ONETOMANY
            if is_parent:
                dependants[state].add(other)
            if not (is_parent and _child_knows_link(relationship, other)):
                dependants[other].add(state)
    for referred, referring in _references_by_value(changed):
        dependants[referred].add(referring)
    return dependants


def _changed_links(state: State) -> Iterator[tuple[RelationshipProperty[Any], State]]:
    for relationship in state.mapper.relationships:
        if not relationship.viewonly:
            history = _history(state, relationship.key)
            yield from ((relationship, other) for other in _states([*history.added, *history.deleted]))


def _child_knows_link(relationship: RelationshipProperty[Any], child: State) -> bool:
    """Return whether the child's own flush will write its foreign key."""
    reverse = relationship.back_populates
    if relationship.post_update or not reverse or reverse not in child.attrs:
        return False
    return _history(child, reverse).has_changes()


def _history(state: State, key: str) -> History:
    """Return an attribute's changes without a query, also those of a collection that is not loaded."""
    return state.get_history(key, PassiveFlag.PASSIVE_NO_INITIALIZE | PassiveFlag.INCLUDE_PENDING_MUTATIONS)


def _references_by_value(changed: Sequence[State]) -> Iterator[tuple[State, State]]:
    """Yield each object with each one whose foreign key has the value of its key, with or without a relationship."""
    values = {state: _column_values(state) for state in changed}
    referring: dict[tuple[str, ...], dict[tuple[str | None, ...], list[State]]] = {}  # by target columns and values
    for state in changed:
        tables = [table for table in state.mapper.tables if isinstance(table, sa.Table)]
        for constraint in [one for table in tables for one in table.foreign_key_constraints]:
            targets = tuple(map(_target_name, constraint.elements))
            key = tuple(values[state].get(_full_name(element.parent)) for element in constraint.elements)
            if None not in key:
                referring.setdefault(targets, {}).setdefault(key, []).append(state)
    for state in changed:
        if state.pending:
            for targets, by_key in referring.items():
                key = tuple(map(values[state].get, targets))
                yield from ((state, other) for other in by_key.get(key, ()))


def _column_values(state: State) -> dict[str, str]:
    """Return the values of an object's loaded columns as text, since not all values can be hashed."""
    return {
        _full_name(column): str(value)
        for attribute in state.mapper.column_attrs
        if (value := state.dict.get(attribute.key)) is not None
        for column in attribute.columns
        if isinstance(column, sa.Column) and isinstance(column.table, sa.Table)
    }


def _target_name(key: sa.ForeignKey) -> str:
    """Return the full name of the referred column. The key's own text may omit the default schema."""
    try:
        return _full_name(key.column)
    except sa.exc.NoReferenceError:
        return key.target_fullname


def _full_name(column: sa.Column[Any]) -> str:
    return f"{column.table.fullname}.{column.key}"


def _states(objects: Sequence[object]) -> list[State]:
    return [instance_state(one) for one in objects if one is not None]
