-- The functions run with their owner's privileges, so no other role may be able to change what
-- they execute. A role that already has this role's privileges, such as a superuser, gains nothing.
DO $check$
DECLARE
    -- A database's owner can make every session start as another role. Its code could switch back,
    -- so a role that can manage roles is judged by its login.
    migrator name := (
        SELECT CASE WHEN rolsuper OR rolcreaterole THEN session_user ELSE current_user END
        FROM pg_roles WHERE rolname = session_user);
    checked pg_namespace;
    problem text;
BEGIN
    -- Read once, because another owner could rename the schema between two lookups.
    SELECT * INTO STRICT checked FROM pg_namespace WHERE nspname = 'boomerang';
    WITH tables AS (
        SELECT * FROM pg_class WHERE relnamespace = checked.oid
    ), owners (catalog, id, holder) AS (
        SELECT 'pg_namespace'::regclass::oid, checked.oid, checked.nspowner
        -- pg_shdepend omits built-in roles, such as pg_database_owner.
        UNION SELECT 'pg_class'::regclass, oid, relowner FROM tables
        UNION SELECT tableoid, oid, proowner FROM pg_proc WHERE pronamespace = checked.oid
        UNION SELECT tableoid, oid, typowner FROM pg_type WHERE typnamespace = checked.oid
        UNION SELECT classid, objid, owned.refobjid
        FROM pg_depend member JOIN pg_shdepend owned USING (classid, objid)
        WHERE (member.refclassid, member.refobjid, member.deptype, owned.deptype)
            = ('pg_namespace'::regclass, checked.oid, 'n', 'o')
            AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
        UNION SELECT pg_proc.tableoid, tgfoid, proowner
        FROM tables JOIN pg_trigger ON tgrelid = tables.oid JOIN pg_proc ON pg_proc.oid = tgfoid
    ), grants (catalog, id, holder, privilege) AS (
        SELECT 'pg_namespace'::regclass, checked.oid, grantee, privilege_type
        FROM aclexplode(checked.nspacl) WHERE privilege_type = 'CREATE'
        UNION SELECT 'pg_class'::regclass, oid, grantee, privilege_type
        FROM tables, aclexplode(relacl) WHERE privilege_type = 'TRIGGER'
    )
    SELECT format(
        CASE WHEN privilege IS NULL
            THEN '%1$s belongs to the role %2$s; connect as that role if only Boomerang uses it, '
                'or else drop the object'
            ELSE '%2$s has the privilege %3$s on %1$s; revoke it, also from the default privileges'
        END,
        pg_describe_object(catalog, id, 0),
        CASE WHEN holder = 0 THEN 'PUBLIC' ELSE holder::regrole::text END,
        privilege)
    INTO problem
    FROM (SELECT *, NULL AS privilege FROM owners UNION ALL SELECT * FROM grants) powers
    WHERE holder = 0 OR NOT pg_has_role(holder, migrator, 'USAGE')
    ORDER BY privilege NULLS FIRST, catalog <> 'pg_namespace'::regclass, id LIMIT 1;
    IF FOUND THEN
        RAISE insufficient_privilege USING MESSAGE = format(
            'another role could run code as %I: %s', migrator, problem);
    END IF;
END $check$;
