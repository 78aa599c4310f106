<%@ page import="java.nio.file.*, java.sql.*" contentType="text/plain" session="false" trimDirectiveWhitespaces="true" %>
<%
if (request.getParameter("setting") != null) {
    out.print(Files.readString(Path.of("/etc/app/setting.txt")));
    return;
}
Class.forName("org.postgresql.Driver");
String password = Files.readString(Path.of("/run/secrets/db-password")).trim();
try (Connection database = DriverManager.getConnection("jdbc:postgresql://postgres/example", "example", password)) {
    Statement statement = database.createStatement();
    if (request.getParameter("add") != null) {
        statement.execute("insert into records values (" + Integer.parseInt(request.getParameter("add")) + ")");
    }
    for (ResultSet rows = statement.executeQuery("select n from records"); rows.next();) {
        out.println(rows.getInt(1));
    }
}
%>
