-- Removes what earlier versions created or granted and this one does not.

DROP FUNCTION IF EXISTS {schema}.lock_class(text);
