"""The one reader of the lists that people bring: payments, deposits, members and leavers.

A list is a CSV file or a workbook. `table.Table` finds its header, and yields its rows as text, with their line
numbers. The caller describes the columns in a `rows.Layout`, and gives the cells their meaning.

    rows       the types that the other modules share
    csv_files  splits text into rows
    workbooks  turns the cells of an .xlsx, .xls or .ods file into text, after `survey` has measured the file
               and `number_formats` has told what each number looks like
    amounts    reads the amounts of one list
    table      matches the rows with the header
"""
