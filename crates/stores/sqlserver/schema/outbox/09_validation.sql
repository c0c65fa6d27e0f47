-- Creates the routines that validate an event, and that report why an append was refused.

drop function if exists [changefeed].[text_problem];
drop function if exists [changefeed].[headers_problem];
drop procedure if exists [changefeed].[rethrow_with_code];
go

-- Validates a text such as a key or topic. Returns an error message that begins with @what, or null
-- if the text is valid. @bytes_allowed limits its length in UTF-8, and @tabs = 1 permits tabs.
create function [changefeed].[text_problem](
    @what nvarchar(40), @text nvarchar(max), @bytes_allowed int, @tabs bit)
returns nvarchar(400)
as
begin
    declare @position int = 1, @length int = len(@text + N'.') - 1, @code_point int, @next_unit int,
        @bytes int = 0;
    if @text is null or @length = 0
        return @what + N' is empty; give it at least one character';
    while @position <= @length and @bytes <= @bytes_allowed
    begin
        set @code_point = unicode(substring(@text, @position, 1));
        if (@code_point < 32 and not (@code_point = 9 and @tabs = 1))
            or @code_point between 127 and 159
            return @what + N' has a control character at position '
                + convert(nvarchar(10), @position) + N'; remove it';
        -- Unless the collation supports supplementary characters, SUBSTRING returns a surrogate
        -- pair as two characters. So a high surrogate is checked together with the next character.
        -- An unpaired surrogate is refused, because UTF-8 cannot encode it.
        set @next_unit = 0;
        if @code_point between 55296 and 56319 and @position < @length
            set @next_unit = unicode(substring(@text, @position + 1, 1));
        if @code_point between 55296 and 57343 and @next_unit not between 56320 and 57343
            return @what + N' has half of a surrogate pair at position '
                + convert(nvarchar(10), @position) + N'; remove it';
        set @bytes = @bytes + case when @code_point < 128 then 1 when @code_point < 2048 then 2
            when @code_point between 55296 and 57343 then 4
            when @code_point < 65536 then 3 else 4 end;
        set @position = @position + case when @next_unit > 0 then 2 else 1 end;
    end;
    if @bytes > @bytes_allowed
        return @what + N' has more than ' + convert(nvarchar(10), @bytes_allowed) + N' bytes';
    return null;
end;
go

-- Returns an error message if an event's headers are invalid, or else null. They must be a JSON
-- object of at most 64 strings, whose names are valid in HTTP and differ in more than case.
create function [changefeed].[headers_problem](@headers nvarchar(max)) returns nvarchar(400)
as
begin
    declare @problem nvarchar(400);
    declare @allowed nvarchar(100) = N'!#$%&''*+-.^_`|~0123456789'
        + N'ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz';
    declare @members table (n int not null identity (1, 1) primary key,
        name nvarchar(4000) collate Latin1_General_BIN2 not null, value nvarchar(max) null,
        type int not null);
    declare @member_number int = 1, @position int, @name nvarchar(4000), @value nvarchar(max),
        @type int;
    if len(@headers + N'.') > 4194305
        return N'headers have more than 4194304 characters; remove the white space';
    if isjson(@headers) = 0 or left(ltrim(@headers), 1) <> N'{'
        return N'headers must be a JSON object with string values';
    insert into @members (name, value, type)
    select h.[key], h.value, h.type from openjson(@headers) as h;
    if (select count(*) from @members) > 64
        return N'there are more than 64 headers';
    if (select count(distinct lower(o.name)) from @members as o) < (select count(*) from @members)
        return N'two headers have the same name';
    while exists (select 1 from @members where n = @member_number)
    begin
        select @name = o.name, @value = o.value, @type = o.type
        from @members as o where o.n = @member_number;
        if @type <> 1
            return N'header values must be strings; put them in quotes';
        if len(@name + N'.') not between 2 and 129
            return N'a header name is empty or has more than 128 bytes';
        set @position = 1;
        while @position < len(@name + N'.')
        begin
            if charindex(substring(@name, @position, 1) collate Latin1_General_BIN2,
                @allowed collate Latin1_General_BIN2) = 0
                return N'a header name has an illegal character; use letters, digits and '
                    + N'!#$%&''*+-.^_`|~';
            set @position = @position + 1;
        end;
        if @value <> N''
        begin
            set @problem = [changefeed].[text_problem](N'the value of a header', @value, 8192, 1);
            if @problem is not null
                return @problem;
        end;
        set @member_number = @member_number + 1;
    end;
    return null;
end;
go

-- Call this in a CATCH block. If the error is one with which an append is refused, it raises the
-- error again with a code such as [append.invalid], which client libraries recognise. For other
-- errors it just returns.
create procedure [changefeed].[rethrow_with_code]
as
begin
    declare @number int = error_number(), @message nvarchar(2048);
    -- SQL Server uses these error numbers for malformed JSON, which counts as an invalid argument
    -- (77102).
    if @number between 13600 and 13699
        set @number = 77102;
    set @message = case when @number = 77102 then N' [append.invalid]'
        when @number = 77201 then N' [append.duplicate]'
        when @number in (77103, 77104) then N' [append.locked]'
        when @number in (77101, 77203) then N' [append.transaction]' end;
    if @message is null
        return;
    set @message = replace(left(error_message(), 1000), N'%', N'%%') + @message;
    throw @number, @message, 1;
end;
go
